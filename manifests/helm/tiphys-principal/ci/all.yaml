# renders: name: principal-two-params, key: principal.auth
# renders: principal.grpc-max-message-size: "209715200"
# renders: image: registry.example.com/tiphys@sha256:0000
# renders: containerPort: 9443
# renders: maxUnavailable: 0
# renders: resources: [namespaces]
# renders: policyName: principal-two-writes-secrets
# renders: request.userInfo.username == 'system:serviceaccount:argocd:principal-two'
# renders: - name: of-parent
# renders: release: prometheus
# renders: interval: 15s
# renders: key: principal.log.format
# lacks: key: principal.log.level
# lacks: name: argocd-redis, key: auth
enabled: true
global: {imagePullSecrets: [of-parent, {name: registry}]}
serviceMonitor: {enabled: true, additionalLabels: {release: prometheus}, interval: 15s}
fullnameOverride: principal-two
image: {repository: registry.example.com/tiphys, digest: "sha256:0000000000000000000000000000000000000000000000000000000000000000"}
imagePullSecrets: [{name: registry}]
params:
  principal.grpc-max-message-size: 209715200
  principal.auth: "mtls:subject:CN=([^,]+)"
  principal.listen.port: "9443"
  principal.namespace: argocd
  principal.namespace-create.enable: true
  principal.namespace-create.pattern: "^edge-"
  principal.resource-proxy.enable: false
  principal.disable-redis-proxy: true
  principal.log.format: json
  principal.keep-alive.min-interval: 30s
rbac: {scope: cluster}
serviceAccount: {annotations: {example.com/note: "yes"}}
service: {type: ClusterIP, port: 8443, annotations: {example.com/note: "yes"}}
networkPolicy: {metricsFrom: [], extraIngress: [{from: [{podSelector: {}}]}], extraEgress: [{ports: [{port: 4317}]}]}
podDisruptionBudget: {maxUnavailable: 0}
priorityClassName: system-cluster-critical
podAnnotations: {example.com/note: "yes"}
podLabels: {team: blue}
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: control-plane, operator: Exists}]
affinity: {nodeAffinity: {}}
topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {team: blue}}}]
extraEnv:
  - {name: ARGOCD_PRINCIPAL_LOG_LEVEL, value: debug}
  - {name: REDIS_PASSWORD, valueFrom: {secretKeyRef: {name: own, key: password}}}
  - {name: HTTPS_PROXY, value: "http://proxy.example.com"}
extraVolumes: [{name: more, emptyDir: {}}]
extraVolumeMounts: [{name: more, mountPath: /more}]
