# Made from the table of kinds: make generate
- apiGroups: ["argoproj.io"]
  resources: [applications]
  verbs: [get, list, watch]
# Detects a deleted CRD. Without this, the first Applications that vanish with it can be taken for deletions by users.
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  resourceNames: [appprojects.argoproj.io, applications.argoproj.io, applicationsets.argoproj.io, progressiverollouts.tiphys.io, rolloutrecords.tiphys.io]
  verbs: [get]