{{- /* The role of managed agents already includes this. */ -}}
{{- if and .Values.rbac.create (eq (include "tiphys-agent.param" (list . "agent.mode")) "autonomous") }}
{{- $name := printf "%s-renewal" (include "tiphys-agent.name" .) }}
# The agent renews its client certificate.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ default "argocd-agent-client-tls" (include "tiphys-agent.param" (list . "agent.tls.secret-name")) }}]
    verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  {{- include "tiphys-agent.subject" . | nindent 2 }}
{{- end }}
