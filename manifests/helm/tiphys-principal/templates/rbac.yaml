{{- if .Values.rbac.create }}
{{- $name := include "tiphys-principal.name" . }}
# In its own namespace the principal reads certificates, keys, repositories and cluster Secrets, and writes copies of
# autonomous agents' AppProjects.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
rules:
  {{- .Files.Get "files/rules.yaml" | nindent 2 }}
  # Revoked certificates.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-agent-tls-blocklist]
    verbs: [get, list, watch]
  # The identity of this control plane.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-agent-principal-identity]
    verbs: [get]
  # The record of originals. Without it, deletions made while no principal runs need confirmation.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-known-originals]
    verbs: [get, update]
  # Held deletions. Without this, none can be confirmed.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-held-deletions]
    verbs: [get, list, watch, update]
  # The agent registry. Without it, a second cluster with an agent's name goes unnoticed after a restart.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames:
      {{- range until 16 }}
      - tiphys-agents-{{ printf "%x" . }}
      {{- end }}
    verbs: [get, update]
  # An older principal's record of each agent's cluster, which takes precedence over the registry.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-clusters]
    verbs: [get, list, watch, update]
  # The last valid setting of global projects, for a restart while argocd-cm is invalid or missing.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-global-projects]
    verbs: [get, update]
  # Creates the ConfigMaps above, and one for each pause command. RBAC cannot limit `create` to names.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  # Pause commands and Argo CD's settings. Without this, pauses have no effect, and the principal waits at startup.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [list, watch]
  # The version, arguments and variables of the control plane's Argo CD, to which those of the clusters are compared.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
{{- if ne (include "tiphys-principal.param" (list . "principal.kubernetes-events")) "false" }}
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
{{- end }}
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
---
# The principal watches Applications in all namespaces with one request.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
rules:
  {{- .Files.Get "files/cluster-rules.yaml" | nindent 2 }}
  # The CAs of the API server's clients. Without this, operators cannot log in with a client certificate.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [extension-apiserver-authentication]
    verbs: [get]
  # Checks the permissions of those operators.
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
---
# The principal writes the status of managed agents' Applications, and copies of autonomous agents' Applications.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-applications
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [argoproj.io]
    resources: [applications]
    verbs: [create, update, delete]
{{- if ne (include "tiphys-principal.param" (list . "principal.kubernetes-events")) "false" }}
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
{{- end }}
{{- if eq .Values.rbac.scope "cluster" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-applications
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-applications
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
{{- end }}
{{- if eq .Values.rbac.scope "namespaced" }}
{{- range .Values.rbac.namespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-applications
  namespace: {{ . }}
  {{- include "tiphys-principal.clusterMetadata" $ | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-applications
subjects:
  {{- include "tiphys-principal.subject" $ | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
