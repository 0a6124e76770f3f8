# Rights of people who look at the fleet and control it with `tiphys status`, `fleet`, `explain` and the like. Leave out what
# they shall not do, and bind both roles to them.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tiphys-operators
  namespace: argocd
rules:
  # The way to the principals.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods/portforward]
    verbs: [get, create]
  # `tiphys ha` while no principal answers.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-site]
    verbs: [get, update]
---
# What the principals answer to them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: tiphys-operators
rules:
  - nonResourceURLs: [/tiphys/fleet]
    verbs: [get]
  # Pause, resume and shut down; pass and undo.
  - nonResourceURLs: [/tiphys/fleet/*]
    verbs: [post]
  # Wait for, vote on, roll back and release rollouts.
  - nonResourceURLs: [/tiphys/rollouts/*]
    verbs: [post]
  # Confirm held deletions.
  - nonResourceURLs: [/tiphys/deletions]
    verbs: [post]
  # Promote, demote and resync a site.
  - nonResourceURLs: [/tiphys/site/*]
    verbs: [post]
