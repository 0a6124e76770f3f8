# The agent takes the place of the repo-server. Set repo.server: argocd-agent-agent-repo-server:8081 in argocd-cmd-params-cm.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [service.yaml]
patches:
  - target: {kind: ConfigMap, name: argocd-agent-params}
    patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata: {name: any}
      data: {agent.repo-server-port: "8081"}
  - target: {kind: NetworkPolicy, name: argocd-agent-agent}
    patch: |
      - op: add
        path: /spec/ingress/-
        value:
          from: [{podSelector: {matchLabels: {app.kubernetes.io/name: argocd-application-controller}}}]
          ports: [{port: 8081, protocol: TCP}]
