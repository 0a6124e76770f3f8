# renders: principal.catalog: "true"
# renders: namespace: tiphys-catalog
# lacks: kind: Namespace
catalog: {enabled: true}
