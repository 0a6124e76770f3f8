{{- if (.Values.prometheusRule).enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "tiphys-principal.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tiphys-principal.selector" . | nindent 4 }}
    {{- include "tiphys-principal.objectLabels" (list . .Values.prometheusRule.additionalLabels) | nindent 4 }}
spec:
  {{- .Files.Get "files/prometheus-rules.yaml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
