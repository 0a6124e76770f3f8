{{- $name := include "tiphys-agent.name" . }}
{{- if eq (include "tiphys-agent.param" (list . "agent.create-namespace")) "true" }}
{{- if ne .Values.rbac.scope "cluster" }}
{{- fail "agent.create-namespace needs rbac.scope: cluster, because nobody can list a namespace that is not there yet" }}
{{- end }}
{{- if .Values.rbac.create }}
# With agent.create-namespace, the agent creates the namespaces of the Applications that it receives.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-namespaces
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-namespaces
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-namespaces
subjects:
  {{- include "tiphys-agent.subject" . | nindent 2 }}
{{- end }}
{{- end }}
