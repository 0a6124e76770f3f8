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

{{- $name := include "tiphys-principal.name" . -}}
# Agents connect to this Service.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    {{- include "tiphys-principal.selector" . | nindent 4 }}
  ports:
    - {name: https, port: {{ .Values.service.port }}, targetPort: principal, protocol: TCP}
{{- $proxy := ternary "argocd-agent-resource-proxy" (printf "%s-resource-proxy" $name) (eq $name "argocd-agent-principal") }}
{{- $redis := ternary "argocd-agent-redis-proxy" (printf "%s-redis-proxy" $name) (eq $name "argocd-agent-principal") }}
{{- if ne (include "tiphys-principal.param" (list . "principal.resource-proxy.enable")) "false" }}
{{- include "tiphys-principal.service" (dict "root" . "name" $proxy "port" "resource-proxy" "number" 9090) }}
{{- end }}
{{- if ne (include "tiphys-principal.param" (list . "principal.disable-redis-proxy")) "true" }}
{{- include "tiphys-principal.service" (dict "root" . "name" $redis "port" "redis-proxy" "number" 6379) }}
{{- end }}
{{- include "tiphys-principal.service" (dict "root" . "name" (printf "%s-metrics" $name) "port" "metrics" "number" 8000) }}
{{- include "tiphys-principal.service" (dict "root" . "name" (printf "%s-healthz" $name) "port" "healthz" "number" 8003) }}
{{- if include "tiphys-principal.webPort" . }}
{{- include "tiphys-principal.service" (dict "root" . "name" (printf "%s-web" $name) "port" "web" "number" 8004) }}
{{- end }}
