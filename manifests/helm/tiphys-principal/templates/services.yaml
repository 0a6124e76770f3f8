{{- define "tiphys-principal.service" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  {{- include "tiphys-principal.metadata" .root | nindent 2 }}
spec:
  selector:
    {{- include "tiphys-principal.selector" .root | nindent 4 }}
  ports:
    - {name: {{ .port }}, port: {{ .number }}, targetPort: {{ .port }}, protocol: TCP}
{{- end -}}

{{- /*
Cluster Secrets, certificates and Argo CD's settings name a proxy's Service, so its name is the same in every installation.
fullnameOverride adds one with the prefix, and leaves a Service of the usual name alone if it belongs to somebody else.
*/ -}}
{{- define "tiphys-principal.proxyServices" }}
{{- $name := include "tiphys-principal.name" .root }}
{{- $usual := printf "argocd-agent-%s" .port }}
{{- $names := list $usual }}
{{- if ne $name "argocd-agent-principal" }}
{{- $present := lookup "v1" "Service" .root.Release.Namespace $usual }}
{{- if and $present (ne (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $present) .root.Release.Name) }}
{{- $names = list }}
{{- end }}
{{- $names = append $names (printf "%s-%s" $name .port) }}
{{- end }}
{{- range uniq $names }}
{{- include "tiphys-principal.service" (merge (dict "name" .) $) }}
{{- end }}
{{- end -}}

{{- $name := include "tiphys-principal.name" . -}}
# Agents connect to this Service.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
  {{- $annotations := merge dict (default dict .Values.service.annotations) }}
  {{- with and .Values.host (include "tiphys-principal.externalPort" .) }}
  {{- $_ := set $annotations "tiphys.io/external-port" . }}
  {{- end }}
  {{- with $annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.service.loadBalancerClass }}
  loadBalancerClass: {{ . }}
  {{- end }}
  {{- with .Values.service.externalTrafficPolicy }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  selector:
    {{- include "tiphys-principal.selector" . | nindent 4 }}
  ports:
    - {name: https, port: {{ .Values.service.port }}, targetPort: principal, protocol: TCP{{ with .Values.service.nodePort }}, nodePort: {{ . }}{{ end }}}
{{- if ne (include "tiphys-principal.param" (list . "principal.resource-proxy.enable")) "false" }}
{{- include "tiphys-principal.proxyServices" (dict "root" . "port" "resource-proxy" "number" 9090) }}
{{- end }}
{{- if ne (include "tiphys-principal.param" (list . "principal.disable-redis-proxy")) "true" }}
{{- include "tiphys-principal.proxyServices" (dict "root" . "port" "redis-proxy" "number" 6379) }}
{{- end }}
{{- include "tiphys-principal.service" (dict "root" . "name" (printf "%s-metrics" $name) "port" "metrics" "number" 8000) }}
{{- include "tiphys-principal.service" (dict "root" . "name" (printf "%s-healthz" $name) "port" "healthz" "number" 8003) }}
{{- if include "tiphys-principal.webPort" . }}
{{- include "tiphys-principal.service" (dict "root" . "name" (printf "%s-web" $name) "port" "web" "number" 8004) }}
{{- end }}
