{{- $name := printf "%s-resource-proxy" (include "tiphys-agent.name" .) }}
{{- $served := ne (include "tiphys-agent.param" (list . "agent.resource-proxy.enable")) "false" }}
{{- $impersonates := eq (include "tiphys-agent.param" (list . "agent.proxy-impersonate")) "true" }}
{{- $role := .Values.resourceProxy.role }}
{{- if and $served .Values.rbac.create }}
{{- $builtIn := get (dict "view" "view" "read" "view" "edit" "edit") $role }}
{{- if $builtIn }}
# Kubernetes' own role, which includes rules that are aggregated into it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-{{ $builtIn }}
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $builtIn }}
subjects:
  {{- include "tiphys-agent.subject" . | nindent 2 }}
---
{{- end }}
{{- if or (has $role (list "read" "all")) .Values.resourceProxy.rules $impersonates }}
# Requests through the resource proxy have these permissions, as far as the agent's proxy policy allows them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
rules:
  {{- if eq $role "read" }}
  # RBAC cannot leave out Secrets, so the agent refuses them itself.
  - apiGroups: ["*"]
    resources: ["*"]
    verbs: [get]
  {{- end }}
  {{- if eq $role "all" }}
  - apiGroups: ["*"]
    resources: ["*"]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
  - nonResourceURLs: ["*"]
    verbs: [get]
  # With Argo CD's sync impersonation, requests use the service account from the application's project.
  - apiGroups: [""]
    resources: [serviceaccounts]
    verbs: [impersonate]
  {{- end }}
  {{- if $impersonates }}
  - apiGroups: [""]
    resources: [users]
    {{- with .Values.resourceProxy.impersonateUsers }}
    resourceNames: {{ toJson . }}
    {{- end }}
    verbs: [impersonate]
  - apiGroups: [""]
    resources: [groups]
    {{- with .Values.resourceProxy.impersonateGroups }}
    resourceNames: {{ toJson . }}
    {{- end }}
    verbs: [impersonate]
  {{- end }}
  {{- with .Values.resourceProxy.rules }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}
subjects:
  {{- include "tiphys-agent.subject" . | nindent 2 }}
{{- end }}
{{- end }}
