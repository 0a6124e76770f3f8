{{- range .Values.extraObjects }}
---
{{- /* Only a text is a template, so that an object can have the braces of an ExternalSecret or of an alert. */}}
{{ if kindIs "string" . }}{{ tpl . $ }}{{ else }}{{ toYaml . }}{{ end }}
{{- end }}
