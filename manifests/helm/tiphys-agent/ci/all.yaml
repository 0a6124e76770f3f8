# renders: configMapKeyRef: {name: agent-two-params-
# renders: resourceNames: ["alice"]
# renders: - nodes/proxy
# renders: {port: 8443, protocol: TCP}
# renders: - name: of-parent
# renders: release: prometheus
# renders: interval: 15s
# renders: key: agent.log.format
# lacks: key: agent.log.level
# lacks: name: argocd-redis, key: auth
enabled: true
global: {imagePullSecrets: [of-parent, {name: registry}]}
serviceMonitor: {enabled: true, additionalLabels: {release: prometheus}, interval: 15s}
fullnameOverride: agent-two
params:
  agent.mode: managed
  agent.server.address: principal.example.com
  agent.server.port: "8443"
  agent.creds: mtls:any
  agent.destination-based-mapping: true
  agent.create-namespace: true
  agent.allowed-namespaces: "team-*"
  agent.proxy-policy: all
  agent.proxy-impersonate: true
rbac: {scope: cluster}
resourceProxy:
  role: all
  rules: [{apiGroups: [""], resources: [nodes/proxy], verbs: [get]}]
  impersonateUsers: [alice]
  impersonateGroups: [developers]
priorityClassName: system-cluster-critical
networkPolicy: {apiServerPorts: [6443], metricsFrom: []}
extraVolumes: [{name: more, emptyDir: {}}]
extraVolumeMounts: [{name: more, mountPath: /more}]
extraEnv:
  - {name: ARGOCD_AGENT_LOG_LEVEL, value: debug}
  - {name: REDIS_PASSWORD, valueFrom: {secretKeyRef: {name: own, key: password}}}
