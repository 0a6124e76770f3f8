# Rendered from manifests/helm/tiphys-agent with the values.yaml beside: hack/manifests.sh write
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
