apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [roles.yaml]
patches:
  # Set principal.ha-preferred-role and principal.ha-peer-address for each site.
  - target: {kind: ConfigMap, name: argocd-agent-params}
    patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata: {name: any}
      data: {principal.ha-enabled: "true"}
  # The base allows the Service's port 443. Add the port of principal.ha-peer-address if it is neither.
  - target: {kind: NetworkPolicy, name: argocd-agent-principal}
    patch: |
      - op: add
        path: /spec/egress/-
        value:
          ports: [{port: 8443, protocol: TCP}]
