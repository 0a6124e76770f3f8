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
  {{- /* A release replaces this path with the published page, both here and in the rules. */}}
  {{- $runbooks := "docs/src/runbooks.md" }}
  {{- $rules := .Files.Get "files/prometheus-rules.yaml" | replace $runbooks (default $runbooks .Values.prometheusRule.runbookUrl) }}
  {{- $rules | fromYaml | toYaml | nindent 2 }}
{{- end }}
