{{- $name := include "tiphys-principal.name" . }}
{{- $joins := ne (include "tiphys-principal.param" (list . "principal.enable-join")) "false" }}
{{- $proxies := ne (include "tiphys-principal.param" (list . "principal.resource-proxy.enable")) "false" }}
{{- $registers := eq (include "tiphys-principal.param" (list . "principal.enable-self-cluster-registration")) "true" }}
{{- if .Values.rbac.create }}
{{- if $joins }}
# Join tokens are single-use: the principal removes a used token from its Secret, one of sixteen.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-join
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      {{- range splitList "" "0123456789abcdef" }}
      - argocd-agent-join-tokens-{{ . }}
      {{- end }}
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-join
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-join
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
{{- end }}
{{- if or $registers (and $joins $proxies) }}
---
# Argo CD's cluster Secrets: created for agents that join or register themselves, and updated to renew their
# certificates and tokens. Without `update`, Argo CD's certificates for joined agents expire after 90 days.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-clusters
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-clusters
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-clusters
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
{{- end }}
{{- end }}
