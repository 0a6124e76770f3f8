# Made from the table of kinds: make generate
- apiGroups: ["argoproj.io"]
  resources: [applications]
  verbs: [get, list, watch]
# Resources that vanish with their definition were not deleted by users.
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  resourceNames: [appprojects.argoproj.io, applications.argoproj.io, applicationsets.argoproj.io]
  verbs: [get]