{{- $name := include "tiphys-principal.name" . }}
{{- if (.Values.ingress).enabled }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
  annotations:
    {{- $passthrough := dict "nginx.ingress.kubernetes.io/ssl-passthrough" "true" }}
    {{- merge dict (default dict .Values.ingress.annotations) $passthrough | toYaml | nindent 4 }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  rules:
    - host: {{ required "ingress.host is missing: the name that agents connect to, by which passthrough routes" (default .Values.host .Values.ingress.host) | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ $name }}, port: {number: {{ .Values.service.port }}}}}
{{- end }}
{{- if (.Values.tlsRoute).enabled }}
{{- if not .Values.tlsRoute.parentRefs }}
{{- fail "tlsRoute.parentRefs is missing: the Gateway whose listener passes TLS through" }}
{{- end }}
{{- $apis := .Capabilities.APIVersions }}
{{- $isBeforeV1 := and ($apis.Has "gateway.networking.k8s.io/v1alpha2/TLSRoute") (not ($apis.Has "gateway.networking.k8s.io/v1/TLSRoute")) }}
---
apiVersion: gateway.networking.k8s.io/{{ ternary "v1alpha2" "v1" $isBeforeV1 }}
kind: TLSRoute
metadata:
  name: {{ $name }}
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
spec:
  # Argo CD would show the route as OutOfSync without the defaults that the API server adds.
  parentRefs:
    {{- range .Values.tlsRoute.parentRefs }}
    - {{ merge dict . (dict "group" "gateway.networking.k8s.io" "kind" "Gateway") | toJson }}
    {{- end }}
  hostnames:
    - {{ required "tlsRoute.host is missing: the name that agents connect to, by which passthrough routes" (default .Values.host .Values.tlsRoute.host) | quote }}
  rules:
    - backendRefs:
        - {group: "", kind: Service, name: {{ $name }}, port: {{ .Values.service.port }}, weight: 1}
{{- end }}
