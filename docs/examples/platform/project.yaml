# The project of the agent and of Argo CD on each cluster, see docs/src/upgrade-agents.md. Its Applications can grant any permission,
# so only the administrators of the fleet should be able to edit them.
apiVersion: argoproj.io/v1alpha1
kind: AppProject
metadata: {name: platform, namespace: argocd}
spec:
  sourceRepos: [registry.example.com/charts]
  # The runner and the catalog have namespaces of their own.
  destinations:
    - {name: "*", namespace: "*"}
  clusterResourceWhitelist:
    - {group: "*", kind: "*"}
