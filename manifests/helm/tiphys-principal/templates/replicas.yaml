{{- if and (gt (include "tiphys-principal.replicas" . | int) 1) .Values.rbac.create }}
{{- $name := include "tiphys-principal.name" . }}
# The principals find each other by their Leases.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-leases
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-leases
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-leases
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
{{- end }}
