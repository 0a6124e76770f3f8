{{- if or (.Values.join).token (.Values.join).existingSecret }}
{{- if and .Values.join.token .Values.join.existingSecret }}
{{- fail "join.token and join.existingSecret are both set: remove one of them" }}
{{- end }}
{{- $name := printf "%s-join" (include "tiphys-agent.name" $) }}
{{- range $key, $default := dict "agent.tls.secret-name" "argocd-agent-client-tls" "agent.tls.root-ca-secret-name" "argocd-agent-ca" "agent.namespace" $.Release.Namespace }}
{{- if ne (default $default (include "tiphys-agent.param" (list $ $key))) $default }}
{{- fail (printf "%s needs %s to be %s: remove it from params" (ternary "join.existingSecret" "join.token" (empty $.Values.join.token)) $key $default) }}
{{- end }}
{{- end }}
{{- with .Values.join.token }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.metadata" $ | nindent 2 }}
data:
  token: {{ b64enc . }}
{{- end }}
{{- /* The role of managed agents already includes this. */}}
{{- if and $.Values.rbac.create (eq (include "tiphys-agent.param" (list $ "agent.mode")) "autonomous") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.metadata" $ | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [argocd-agent-ca]
    verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.metadata" $ | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  {{- include "tiphys-agent.subject" $ | nindent 2 }}
{{- end }}
{{- end }}
