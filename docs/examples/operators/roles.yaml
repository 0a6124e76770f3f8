# RBAC for people who inspect and control the fleet with `tiphys status`, `fleet`, `explain` and similar commands. Remove
# the rules that they do not need, then bind both roles to them.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tiphys-operators
  namespace: argocd
rules:
  # Port-forward to the principals. For one outside pods, add get and list on ConfigMaps and Deployments.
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
# What they may do in the principals' API.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: tiphys-operators
rules:
  - nonResourceURLs: [/tiphys/fleet]
    verbs: [get]
  # `tiphys fleet pause`, `resume`, `shutdown`, `pass` and `undo`, and the check of `tiphys agent handover`.
  - nonResourceURLs: [/tiphys/fleet/*]
    verbs: [post]
  # Wait for, vote on, roll back, hotfix and release rollouts, and read the manifests that their changes alter.
  # /tiphys/rollouts/named/shop/* covers only the rollout shop.
  - nonResourceURLs: [/tiphys/rollouts/*]
    verbs: [post]
  # Confirm held deletions.
  - nonResourceURLs: [/tiphys/deletions]
    verbs: [post]
  # Failover: `tiphys ha promote`, `demote` and `resync`.
  - nonResourceURLs: [/tiphys/site/*]
    verbs: [post]
