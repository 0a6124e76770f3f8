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
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  egress:
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    - ports:
        # Principal and API server.
        - {port: {{ include "tiphys-agent.port" (list . "agent.server.port" 443) }}, protocol: TCP}
        {{- range without .Values.networkPolicy.apiServerPorts (float64 (include "tiphys-agent.port" (list . "agent.server.port" 443))) }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: argocd
      ports:
        - {port: 6379, protocol: TCP}
    {{- with .Values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
