# Apply roles.yaml on its own: an overlay would move it into Argo CD's namespace.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: ConfigMap, name: argocd-agent-params}
    patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata: {name: any}
      data: {principal.web-port: "8004"}
  # Operators who may not read the ConfigMap find the port by this name.
  - target: {kind: Deployment, labelSelector: app.kubernetes.io/component=principal}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/ports/-, value: {name: web, containerPort: 8004}}
