{{- if include "tiphys-agent.argocd.isInstalled" . }}
{{- $argocd := .Values.argocd }}
{{- $maps := dict "cm" (include "tiphys-agent.argocd.entries" $argocd.cm | fromJson) "ssh-known-hosts-cm" dict "tls-certs-cm" dict }}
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
{{- /* Even if it is empty: without the field, a client-side apply that removes the last entry would remove the agent's, too. */}}
data:{{ if not $data }} {}{{ end }}
  {{- range $key, $value := $data }}
  {{ quote $key }}: {{ toJson $value }}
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
