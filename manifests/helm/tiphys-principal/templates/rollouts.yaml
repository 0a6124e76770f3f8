{{- if (.Values.rollouts).enabled }}
{{- $name := printf "%s-rollouts" (include "tiphys-principal.name" .) }}
{{- $own := default .Release.Namespace (include "tiphys-principal.param" (list . "principal.namespace")) }}
{{- range $path, $_ := .Files.Glob "files/crds/*.yaml" }}
---
{{ $.Files.Get $path }}
{{- end }}
{{- if .Values.rbac.create }}
---
# The principal watches rollouts, reports their status, and stores their state in RolloutRecords.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ $own }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [tiphys.io]
    resources: [progressiverollouts]
    verbs: [list, watch]
  - apiGroups: [tiphys.io]
    resources: [progressiverollouts/status]
    verbs: [patch]
  - apiGroups: [tiphys.io]
    resources: [rolloutrecords]
    verbs: [get, list, watch, create, update]
  {{- if eq (include "tiphys-principal.param" (list . "principal.ha-enabled")) "true" }}
  # A standby copies both kinds.
  - apiGroups: [tiphys.io]
    resources: [progressiverollouts, rolloutrecords]
    verbs: [get, create, update, patch, delete]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ $own }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
{{- end }}
{{- end }}
