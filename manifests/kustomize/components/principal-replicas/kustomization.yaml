apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [roles.yaml]
patches:
  - target: {kind: ConfigMap, name: argocd-agent-params}
    patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata: {name: any}
      data: {principal.shutdown-delay: 5s}
  - target: {kind: Deployment, name: argocd-agent-principal}
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: any}
      spec:
        replicas: 3
        strategy:
          type: RollingUpdate
          rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
        template:
          spec:
            containers:
              - name: argocd-agent-principal
                ports:
                  - {name: peers, containerPort: 8005}
                env:
                  - name: TIPHYS_PRINCIPAL_PEER_HOST
                    valueFrom:
                      fieldRef: {fieldPath: status.podIP}
  # The principals forward requests to each other.
  - target: {kind: NetworkPolicy, name: argocd-agent-principal}
    patch: |
      - op: add
        path: /spec/ingress/-
        value:
          from: [{podSelector: {matchLabels: {app.kubernetes.io/name: argocd-agent-principal}}}]
          ports: [{port: peers, protocol: TCP}]
      - op: add
        path: /spec/egress/-
        value:
          to: [{podSelector: {matchLabels: {app.kubernetes.io/name: argocd-agent-principal}}}]
          ports: [{port: peers, protocol: TCP}]
