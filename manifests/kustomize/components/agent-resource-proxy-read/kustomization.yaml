apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [roles.yaml]
patches:
  - target: {kind: Deployment, name: argocd-agent-agent}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --proxy-deny-secrets}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --proxy-read-only}
