{{- $name := include "tiphys-principal.name" . }}
{{- if eq (include "tiphys-principal.param" (list . "principal.namespace-create.enable")) "true" }}
{{- if ne .Values.rbac.scope "cluster" }}
{{- fail "principal.namespace-create.enable needs rbac.scope: cluster, because nobody can list a namespace that is not there yet" }}
{{- end }}
{{- if .Values.rbac.create }}
# With principal.namespace-create.enable, the principal creates the namespaces of agents.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-namespaces
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-namespaces
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-namespaces
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
{{- end }}
{{- end }}
