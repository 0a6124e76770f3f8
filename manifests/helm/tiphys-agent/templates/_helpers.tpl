{{- define "tiphys-agent.name" -}}
{{- default "argocd-agent-agent" .Values.fullnameOverride -}}
{{- end }}

{{- /* The ConfigMap with the options. A second installation in the same namespace needs its own. */ -}}
{{- define "tiphys-agent.params" -}}
{{- if .Values.fullnameOverride }}{{ .Values.fullnameOverride }}-params{{ else }}argocd-agent-params{{ end -}}
{{- end }}

{{- define "tiphys-agent.serviceAccount" -}}
{{- default (include "tiphys-agent.name" .) .Values.serviceAccount.name -}}
{{- end }}

{{- /* Labels for a Deployment's selector, which is immutable. */ -}}
{{- define "tiphys-agent.selector" -}}
app.kubernetes.io/name: {{ include "tiphys-agent.name" . }}
app.kubernetes.io/part-of: argocd-agent
app.kubernetes.io/component: agent
{{- end }}

{{- define "tiphys-agent.metadata" -}}
namespace: {{ .Release.Namespace }}
labels:
  {{- include "tiphys-agent.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{- define "tiphys-agent.clusterMetadata" -}}
labels:
  {{- include "tiphys-agent.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{- define "tiphys-agent.image" -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}
{{- end -}}
{{- end }}

{{- define "tiphys-agent.subject" -}}
- kind: ServiceAccount
  name: {{ include "tiphys-agent.serviceAccount" . }}
  namespace: {{ .Release.Namespace }}
{{- end }}

{{- /* A value as text. Helm would write large numbers with an exponent. */ -}}
{{- define "tiphys-agent.text" -}}
{{- if kindIs "float64" . }}{{ int64 . }}{{ else }}{{ toString . }}{{ end -}}
{{- end }}

{{- /* A parameter as text, or an empty text: (list . "agent.x") */ -}}
{{- define "tiphys-agent.param" -}}
{{- $value := get (index . 0).Values.params (index . 1) -}}
{{- if not (kindIs "invalid" $value) }}{{ include "tiphys-agent.text" $value }}{{ end -}}
{{- end }}

{{- /* The port in a parameter, or the default: (list . "agent.x" 8000) */ -}}
{{- define "tiphys-agent.port" -}}
{{- $value := include "tiphys-agent.param" . -}}
{{- if $value }}{{ int $value }}{{ else }}{{ index . 2 }}{{ end -}}
{{- end }}

{{- /* The variables that read the ConfigMap, without those that extraEnv sets. */ -}}
{{- define "tiphys-agent.environment" -}}
{{- $text := .Files.Get "files/environment.yaml" | replace "argocd-agent-params" (include "tiphys-agent.params" .) -}}
{{- range .Values.extraEnv -}}
{{- $text = regexReplaceAll (printf `\n- name: %s(\n  .*)+` (regexQuoteMeta .name)) $text "" -}}
{{- end -}}
{{- $text -}}
{{- end }}

{{- /* Parent charts give global.imagePullSecrets as names or as references. */ -}}
{{- define "tiphys-agent.imagePullSecrets" -}}
{{- $references := list -}}
{{- range concat (default list .Values.imagePullSecrets) (default list (.Values.global).imagePullSecrets) -}}
{{- $references = append $references (ternary (dict "name" .) . (kindIs "string" .)) -}}
{{- end -}}
{{- with uniq $references }}{{ toYaml . }}{{ end -}}
{{- end }}

{{- /*
Peers of a NetworkPolicy: Argo CD's pods of these names. Its own manifests label pods with the name only. In its Helm chart the
names can differ, and all pods have part-of.
*/ -}}
{{- define "tiphys-agent.argoCD" -}}
- podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [{{ join ", " . }}]}
- podSelector:
    matchLabels:
      app.kubernetes.io/part-of: argocd
{{- end }}
