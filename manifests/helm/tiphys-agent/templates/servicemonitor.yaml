{{- if (.Values.serviceMonitor).enabled }}
{{- if eq (include "tiphys-agent.param" (list . "agent.metrics.port")) "0" }}
{{- fail "serviceMonitor.enabled needs metrics, which agent.metrics.port turns off" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "tiphys-agent.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tiphys-agent.selector" . | nindent 4 }}
    {{- include "tiphys-agent.objectLabels" (list . .Values.serviceMonitor.additionalLabels) | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "tiphys-agent.selector" . | nindent 6 }}
  endpoints:
    {{- list (merge (dict "port" "metrics") (omit .Values.serviceMonitor "enabled" "additionalLabels")) | toYaml | nindent 4 }}
{{- end }}
