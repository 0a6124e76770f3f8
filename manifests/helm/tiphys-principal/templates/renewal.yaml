{{- if .Values.rbac.create }}
{{- $name := printf "%s-renewal" (include "tiphys-principal.name" .) }}
# The principal renews its own certificates, if it has the key of their CA.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      - {{ default "argocd-agent-principal-tls" (include "tiphys-principal.param" (list . "principal.tls.secret-name")) }}
      - {{ default "argocd-agent-resource-proxy-tls" (include "tiphys-principal.param" (list . "principal.resource-proxy.secret-name")) }}
      - {{ default "argocd-redis-proxy-tls" (include "tiphys-principal.param" (list . "principal.redis.proxy.server.tls.secret-name")) }}
    verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
{{- end }}
