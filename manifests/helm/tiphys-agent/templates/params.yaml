{{- /* The schema cannot require these, because they have two spellings, and `helm lint` would fail with the defaults. */ -}}
{{- $_ := required "agent.mode is missing in params: set it to managed or autonomous" (include "tiphys-agent.param" (list . "agent.mode")) }}
{{- $_ := required "agent.server.address is missing in params: set it to the principal's DNS name or IP address" (include "tiphys-agent.param" (list . "agent.server.address")) }}
{{- if and (include "tiphys-agent.repoServerPort" . | int) (eq (include "tiphys-agent.param" (list . "agent.mode")) "autonomous") }}
{{- fail "argocd.rendering: control-plane or agent.repo-server-port needs agent.mode: managed" }}
{{- end }}
{{- if and (eq (include "tiphys-agent.param" (list . "agent.proxy-policy")) "all") (include "tiphys-agent.param" (list . "agent.proxy-policy-file")) (ne (include "tiphys-agent.param" (list . "agent.resource-proxy.enable")) "false") }}
{{- fail "agent.proxy-policy-file needs agent.proxy-policy: managed or allow-list" }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tiphys-agent.params" . }}
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
  {{- if include "tiphys-agent.isRolling" . }}
  # The old pod needs its ConfigMap for as long as it stays. With PruneLast, a sync would fail if the cluster went offline.
  annotations:
    argocd.argoproj.io/sync-options: Prune=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
  {{- end }}
data:
  {{- range $key, $value := include "tiphys-agent.allParams" . | fromJson }}
  {{ $key }}: {{ include "tiphys-agent.text" $value | quote }}
  {{- end }}
  {{- if not (hasKey (include "tiphys-agent.givenParams" . | fromJson) "agent.namespace") }}
  agent.namespace: {{ .Release.Namespace | quote }}
  {{- end }}
