# Rendered from manifests/helm/tiphys-agent with the values.yaml beside: hack/manifests.sh write
---
# Requests through the resource proxy have these permissions, as far as the agent's proxy policy allows them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: argocd-agent-agent-resource-proxy
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
rules:
  # RBAC cannot leave out Secrets, so the agent refuses them itself.
  - apiGroups: ["*"]
    resources: ["*"]
    verbs: [get]
---
# Kubernetes' own role, which includes rules that are aggregated into it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: argocd-agent-agent-resource-proxy-view
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: view
subjects:
  - kind: ServiceAccount
    name: argocd-agent-agent
    namespace: argocd
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: argocd-agent-agent-resource-proxy
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: argocd-agent-agent-resource-proxy
subjects:
  - kind: ServiceAccount
    name: argocd-agent-agent
    namespace: argocd
