{{- if include "tiphys-agent.argocd.isInstalled" . }}
{{- $argocd := .Values.argocd }}
{{- /*
argocd-cm always has an entry, which only Argo CD's server would read. A client-side apply that removes the field `data` also removes
the agent's entries, and an empty field would keep an Application OutOfSync.
*/}}
{{- $settings := mergeOverwrite (dict "admin.enabled" "false") (include "tiphys-agent.argocd.entries" $argocd.cm | fromJson) }}
{{- $maps := dict "cm" $settings "ssh-known-hosts-cm" dict "tls-certs-cm" dict }}
{{- $_ := set $maps "cmd-params-cm" (include "tiphys-agent.argocd.params" . | fromJson) }}
{{- /* A managed agent merges the control plane's entries into these two, and Helm would contend for the same keys. */}}
{{- if eq (include "tiphys-agent.param" (list . "agent.mode")) "autonomous" }}
{{- with $argocd.knownHosts }}{{ $_ := set $maps "ssh-known-hosts-cm" (dict "ssh_known_hosts" .) }}{{ end }}
{{- $_ := set $maps "tls-certs-cm" (include "tiphys-agent.argocd.entries" $argocd.tlsCerts | fromJson) }}
{{- end }}
{{- range $name, $data := $maps }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: argocd-{{ $name }}
  namespace: {{ $.Release.Namespace }}
  {{- include "tiphys-agent.argocd.metadata" (list $ $name) | nindent 2 }}
    {{- if eq $name "cm" }}
    # Applications outlast the release. A reinstalled controller must not sync them without the exclusions that the agent has merged.
    helm.sh/resource-policy: keep
    {{- end }}
{{- with $data }}
data:
  {{- range $key, $value := . }}
  {{ quote $key }}: {{ toJson $value }}
  {{- end }}
{{- end }}
---
{{- end }}
# The agent adds server.secretkey.
apiVersion: v1
kind: Secret
metadata:
  name: argocd-secret
  namespace: {{ .Release.Namespace }}
  {{- include "tiphys-agent.argocd.metadata" (list . "secret") | nindent 2 }}
type: Opaque
{{- end }}
