# The agent of each cluster with the label platform=git, see docs/src/upgrade-agents.md. To upgrade, change targetRevision.
apiVersion: argoproj.io/v1alpha1
kind: ApplicationSet
metadata: {name: tiphys-agent, namespace: argocd}
spec:
  goTemplate: true
  goTemplateOptions: [missingkey=error]
  generators:
    - clusters:
        selector:
          matchLabels: {platform: git}
  # The agent must keep running if this ApplicationSet, or the label of its cluster, is deleted.
  syncPolicy: {preserveResourcesOnDeletion: true}
  template:
    metadata:
      name: "tiphys-agent-{{.nameNormalized}}"
      labels: {rollout: platform}
    spec:
      project: platform
      source:
        repoURL: registry.example.com/charts
        chart: tiphys-agent
        targetRevision: 0.3.0
        helm:
          releaseName: tiphys-agent
          # These replace all values of the Helm release. The agent has its certificate, so it needs no join token.
          valuesObject:
            image: {repository: registry.example.com/tiphys}
            params:
              agent.mode: managed
              agent.server.address: principal.example.com
              agent.destination-based-mapping: true
            rbac: {scope: cluster}
            resourceProxy:
              role: read
              # With these, the control plane can repair Argo CD's application controller, which cannot repair itself.
              rules:
                - {apiGroups: [apps], resources: [statefulsets], resourceNames: [argocd-application-controller], verbs: [patch]}
                - {apiGroups: [""], resources: [pods], resourceNames: [argocd-application-controller-0], verbs: [delete]}
      destination: {name: "{{.name}}", namespace: argocd}
      syncPolicy:
        automated: {prune: true, selfHeal: true}
