apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tiphys-agent.params" . }}
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
data:
  {{- range $key, $value := include "tiphys-agent.allParams" . | fromJson }}
  {{ $key }}: {{ include "tiphys-agent.text" $value | quote }}
  {{- end }}
  {{- if not (hasKey .Values.params "agent.namespace") }}
  agent.namespace: {{ .Release.Namespace | quote }}
  {{- end }}
