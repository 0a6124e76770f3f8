# renders: name: two-catalog
# renders: replicas: 3
# renders: secretName: "consul-token"
# renders: clusterIP: "10.96.0.53"
# renders: memory: 1Gi
# renders: scheme: https
# renders: scheme: HTTPS
# renders: "--export-to=edge-*,hub"
# renders: agent.catalog: "false"
# lacks: --anonymous
# lacks: two-keys
params: {agent.mode: autonomous, agent.server.address: a.example.com, agent.catalog: false}
fullnameOverride: two
serviceMonitor: {enabled: true}
catalog:
  enabled: true
  datacenter: edge-1
  replicas: 3
  tokenSecret: consul-token
  tlsSecret: catalog-tls
  exportServices: ["*"]
  exportTo: [edge-*, hub]
  clusterIP: 10.96.0.53
  clientsFrom: [{namespaceSelector: {matchLabels: {team: shop}}}]
  egress: [{to: [{ipBlock: {cidr: 192.0.2.0/24}}]}]
  args: [--log-format=json]
  resources: {limits: {memory: 1Gi}}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{operator: Exists}]
