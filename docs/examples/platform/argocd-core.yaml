# Argo CD Core on each cluster with the label platform=git, see docs/src/upgrade-agents.md. To upgrade, change targetRevision.
apiVersion: argoproj.io/v1alpha1
kind: ApplicationSet
metadata: {name: argocd-core, namespace: argocd}
spec:
  goTemplate: true
  goTemplateOptions: [missingkey=error]
  generators:
    - clusters:
        selector:
          matchLabels: {platform: git}
  # Argo CD must keep running if this ApplicationSet, or the label of its cluster, is deleted.
  syncPolicy: {preserveResourcesOnDeletion: true}
  template:
    metadata:
      name: "argocd-core-{{.nameNormalized}}"
      labels: {rollout: platform}
    spec:
      project: platform
      source:
        repoURL: https://github.com/argoproj/argo-cd
        targetRevision: v3.4.3
        path: manifests
        directory: {include: core-install.yaml}
      destination: {name: "{{.name}}", namespace: argocd}
      syncPolicy:
        # Nothing is pruned, so that no mistake in the source can remove the controller that would have to undo it.
        automated: {selfHeal: true}
        # The CRDs are too large for client-side apply.
        syncOptions: [ServerSideApply=true, RespectIgnoreDifferences=true]
      # The agent writes to these. In argocd-cm, the keys that it has not written still follow the source.
      ignoreDifferences:
        - {kind: ConfigMap, name: argocd-cm, managedFieldsManagers: [tiphys-agent]}
        - {kind: ConfigMap, name: argocd-tls-certs-cm, managedFieldsManagers: [tiphys-agent]}
        - {kind: ConfigMap, name: argocd-ssh-known-hosts-cm, jsonPointers: [/data]}
        - {kind: ConfigMap, name: argocd-gpg-keys-cm, jsonPointers: [/data, /metadata/annotations, /metadata/labels]}
