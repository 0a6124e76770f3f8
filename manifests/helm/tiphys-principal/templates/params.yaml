apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tiphys-principal.params" . }}
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
data:
  {{- range $key, $value := include "tiphys-principal.allParams" . | fromJson }}
  {{ $key }}: {{ include "tiphys-principal.text" $value | quote }}
  {{- end }}
