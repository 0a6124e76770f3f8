# renders: helm.sh/chart: tiphys-agent-
# renders: app.kubernetes.io/instance: tiphys
# renders: team: platform
# renders: team: of-pod
# renders: team: of-monitor
# renders: ip: 192.0.2.7
# renders: name: tiphys-rendered
# renders: '{{ .kept }}'
# lacks: not-in-selectors
params: {agent.mode: managed, agent.server.address: principal.example.com}
commonLabels: {team: platform, app.kubernetes.io/name: not-in-selectors}
podLabels: {team: of-pod}
serviceMonitor: {enabled: true, additionalLabels: {team: of-monitor}}
hostAliases: [{ip: 192.0.2.7, hostnames: [internal.example.com]}]
extraObjects:
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: plain, namespace: argocd}, data: {template: "{{ .kept }}"}}
  - |
    apiVersion: v1
    kind: ConfigMap
    metadata:
      name: {{ .Release.Name }}-rendered
      namespace: {{ .Release.Namespace }}
