# Rendered from manifests/helm/tiphys-principal with the values.yaml beside: hack/manifests.sh write
---
# `tiphys run` takes a token of this account for administrators whose kubeconfig has only a client certificate.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tiphys-operator
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
automountServiceAccountToken: false
---
# Ends the queued runs and output streams of users who lose their permission.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: argocd-agent-principal-runs-reviews-argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
rules:
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
---
# For the ServiceAccount tiphys-operator, which may run all commands and approve none.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: argocd-agent-principal-runs-argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
rules:
  - nonResourceURLs: [/tiphys/fleet]
    verbs: [get]
  - nonResourceURLs: [/tiphys/run/*]
    verbs: [get, post]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: argocd-agent-principal-runs-reviews-argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: argocd-agent-principal-runs-reviews-argocd
subjects:
  - kind: ServiceAccount
    name: argocd-agent-principal
    namespace: argocd
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: argocd-agent-principal-runs-argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: argocd-agent-principal-runs-argocd
subjects:
  - {kind: ServiceAccount, name: tiphys-operator, namespace: argocd}
---
# One ConfigMap for each run of a remote command.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: argocd-agent-principal-runs
  namespace: argocd-runs
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
rules:
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: argocd-agent-principal-runs
  namespace: argocd-runs
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: argocd-agent-principal-runs
subjects:
  - kind: ServiceAccount
    name: argocd-agent-principal
    namespace: argocd
