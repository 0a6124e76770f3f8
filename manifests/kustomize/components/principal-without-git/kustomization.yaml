# Lets the principal reach a repo-server in any namespace. The base reaches only the one in its own.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: NetworkPolicy, name: argocd-agent-principal}
    patch: |
      - op: add
        path: /spec/egress/-
        value:
          ports: [{port: 8081, protocol: TCP}]
