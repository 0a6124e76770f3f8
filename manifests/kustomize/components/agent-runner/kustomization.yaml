# For the base "runner".
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: ConfigMap, name: argocd-agent-params}
    patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata: {name: any}
      data: {agent.runner: "pod:argocd-runner/app.kubernetes.io/name=tiphys-runner"}
