{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "tiphys-agent.name" . }}
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tiphys-agent.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    {{- with .Values.networkPolicy.metricsFrom }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: metrics, protocol: TCP}
        - {port: healthz, protocol: TCP}
    {{- end }}
    {{- if include "tiphys-agent.repoServerPort" . | int }}
    # Only the application controller, by the labels of Argo CD's manifests and of its chart: the port has no authentication.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: {{ include "tiphys-agent.argoCDName" . }}-application-controller
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: argocd
              app.kubernetes.io/component: application-controller
      ports:
        - {port: repo-server, protocol: TCP}
    {{- end }}
    {{- if (.Values.messages).tokenSecret }}
    - from:
        {{- .Values.messages.clientsFrom | default (list (dict "namespaceSelector" dict)) | toYaml | nindent 8 }}
      ports:
        - {port: messages, protocol: TCP}
    {{- end }}
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  egress:
    {{- include "tiphys-agent.dns" . | nindent 4 }}
    - ports:
        # Principals of both sites, and API server.
        {{- $ports := list (include "tiphys-agent.port" (list . "agent.server.port" 443)) }}
        {{- /* helm upgrade --reuse-values ignores the defaults of values.yaml. */}}
        {{- $ports = concat $ports (dig "principalPorts" (list 443 8443) .Values.networkPolicy) }}
        {{- range concat $ports .Values.networkPolicy.apiServerPorts | toStrings | uniq }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    - to:
        {{- include "tiphys-agent.argoCD" (list . "redis" "redis-ha-haproxy") | nindent 8 }}
      ports:
        - {port: 6379, protocol: TCP}
    {{- with include "tiphys-agent.brokerPorts" . }}
    # Brokers.
    - ports:
        {{- range splitList "," . }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    {{- end }}
    {{- if (.Values.messages).sink }}
    # The sink of messages. Policies see the port of its pod, which the URL does not tell.
    - to:
        {{- .Values.messages.sinkPeers | default (list (dict "namespaceSelector" dict)) | toYaml | nindent 8 }}
    {{- end }}
    {{- with .Values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
