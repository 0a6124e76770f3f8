# Lets the principal reach the repo-server. Set principal.repo-server-agents, and apply manifests/network/argocd-repo-server.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: NetworkPolicy, name: argocd-agent-principal}
    patch: |
      - op: add
        path: /spec/egress/-
        value:
          ports: [{port: 8081, protocol: TCP}]
