params:
  agent.mode: managed
  agent.server.address: principal.example.com
  agent.destination-based-mapping: true
  agent.create-namespace: true
  agent.allowed-namespaces: "*"
rbac: {scope: cluster}
# Overlays patch the ConfigMap by its name, so two pods cannot have one each.
updateStrategy: {type: Recreate}
# manifests/network has this policy.
networkPolicy: {argocdRedis: false}
