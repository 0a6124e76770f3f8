# The agent and the Argo CD of each cluster with the label platform=git, see docs/src/upgrade-agents.md.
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
  # Both must keep running if this ApplicationSet, or the label of its cluster, is deleted.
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
          # These replace all values of the Helm release. `tiphys agent values` prints yours; keep resourceProxy.rules.
          valuesObject:
            image: {repository: registry.example.com/tiphys}
            params:
              agent.mode: managed
              agent.server.address: principal.example.com
              agent.destination-based-mapping: true
              agent.sync-settings: true
            argocd:
              # Set this to false for clusters that have their own Argo CD.
              install: true
              image: quay.io/argoproj/argocd:v3.4.3
            rbac: {scope: cluster}
            resourceProxy:
              role: read
              # With this, the control plane can repair Argo CD's application controller, which cannot repair itself.
              rules:
                - {apiGroups: [apps], resources: [statefulsets], resourceNames: [argocd-application-controller], verbs: [patch]}
      destination: {name: "{{.name}}", namespace: argocd}
      syncPolicy:
        automated: {prune: true, selfHeal: true}
