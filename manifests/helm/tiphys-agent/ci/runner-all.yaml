# renders: agent.runner: "pod:team-a/app.kubernetes.io/name=two-runner"
# renders: name: two-commands
# renders: uptime.yaml: |
# renders: claimName: journal
# renders: - pods/exec
# renders: - nodes
# renders: - port: 5432
# renders: runAsUser: 1234
# lacks: resource-policy
# lacks: - podSelector: {}
params: {agent.mode: managed, agent.server.address: a.example.com}
fullnameOverride: two
runner:
  enabled: true
  image: registry.example.com/tools:1
  namespace: team-a
  createNamespace: false
  commands:
    uptime: {argv: [/bin/uptime], readOnly: true}
    workspace: {session: {provider: kubernetes, image: "debian:13"}}
  storage: {persistentVolumeClaim: {claimName: journal}}
  rules: [{apiGroups: [""], resources: [configmaps], verbs: [get]}]
  clusterRules: [{apiGroups: [""], resources: [nodes], verbs: [list]}]
  sessions: true
  egress: [{ports: [{port: 5432}]}]
  args: [--log-format=json]
  env: [{name: REGION, value: eu}]
  volumes: [{name: scripts, configMap: {name: scripts}}]
  volumeMounts: [{name: scripts, mountPath: /scripts}]
  resources: {limits: {memory: 1Gi}}
  podSecurityContext: {runAsNonRoot: true, runAsUser: 1234, fsGroup: 1234, seccompProfile: {type: RuntimeDefault}}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{operator: Exists}]
