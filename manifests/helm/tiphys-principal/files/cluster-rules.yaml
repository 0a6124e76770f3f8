# Made from the table of kinds: TIPHYS_WRITE_DOCS=1 cargo test -p tiphys reference
- apiGroups: ["argoproj.io"]
  resources: [applications]
  verbs: [get, list, watch]
# Resources that vanish with their definition were not deleted by users.
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  resourceNames: [appprojects.argoproj.io, applications.argoproj.io, applicationsets.argoproj.io]
  verbs: [get]