{{- if (.Values.serviceMonitor).enabled }}
{{- if eq (include "tiphys-principal.param" (list . "principal.metrics.port")) "0" }}
{{- fail "serviceMonitor.enabled needs metrics, which principal.metrics.port turns off" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "tiphys-principal.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tiphys-principal.selector" . | nindent 4 }}
    {{- include "tiphys-principal.objectLabels" (list . .Values.serviceMonitor.additionalLabels) | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "tiphys-principal.selector" . | nindent 6 }}
  endpoints:
    {{- list (merge (dict "port" "metrics") (omit .Values.serviceMonitor "enabled" "additionalLabels")) | toYaml | nindent 4 }}
{{- end }}
