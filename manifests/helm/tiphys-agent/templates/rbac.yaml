{{- if .Values.rbac.create }}
{{- $name := include "tiphys-agent.name" . }}
{{- $mapped := eq (include "tiphys-agent.param" (list . "agent.destination-based-mapping")) "true" }}
{{- $managed := eq (include "tiphys-agent.param" (list . "agent.mode")) "managed" }}
{{- $freezes := and (not $managed) (eq (include "tiphys-agent.param" (list . "agent.fleet-control")) "freeze") }}
# A managed agent creates, updates and deletes copies of the control plane's resources. An autonomous one writes only
# refreshes and operations to Applications, and a missing key to Argo CD's Secret.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
rules:
  {{- .Files.Get (ternary "files/managed-rules.yaml" "files/autonomous-rules.yaml" $managed) | nindent 2 }}
  # Argo CD's settings, the cluster's facts, and local pauses.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-cm, {{ if $managed }}argocd-cmd-params-cm, {{ end }}tiphys-cluster-facts, tiphys-control]
    verbs: [get, list, watch]
  # The standby's address, for a restart while the active site is down.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-agent-sites]
    verbs: [get, update]
{{- if not $managed }}
  # Creates the agent's own ConfigMaps. RBAC cannot limit `create` to names.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  # Adds `server.secretkey` if it is missing, without which Argo CD misses changes of its settings.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [argocd-secret]
    verbs: [update]
{{- end }}
{{- if or $managed $freezes }}
  # Active pauses, for a restart while disconnected.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-control-state]
    verbs: [get, update]
{{- end }}
{{- if $freezes }}
  # The sync windows of pauses.
  - apiGroups: [argoproj.io]
    resources: [appprojects]
    verbs: [update]
{{- end }}
  # Argo CD's version and settings, the cause of a stalled controller, and the old pod of a rolling update.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list{{ if $managed }}, watch{{ end }}]
{{- if not (has (include "tiphys-agent.param" (list . "agent.controller-timeout")) (list "0" "0s")) }}
  # A stall of the application controller, for a restart during it.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-agent-stall]
    verbs: [get, update]
{{- end }}
{{- if ne (include "tiphys-agent.param" (list . "agent.kubernetes-events")) "false" }}
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
{{- end }}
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
{{- if .Values.rbac.identity }}
---
# The UID of this namespace identifies the cluster. Without it, the principal cannot refuse a second cluster with the agent's name.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-identity
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [kube-system]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-identity
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-identity
subjects:
  {{- include "tiphys-agent.subject" . | nindent 2 }}
{{- end }}
{{- if or $mapped (eq .Values.rbac.scope "cluster") }}
---
# The agent watches Applications in all namespaces with one request.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [argoproj.io]
    resources: [applications]
    verbs: [get, list, watch]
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
---
# The agent writes Applications outside its own namespace: in all namespaces, or in those of rbac.namespaces.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-applications
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [argoproj.io]
    resources: [applications]
    verbs: {{ ternary "[create, update, delete]" "[update]" $managed }}
{{- if ne (include "tiphys-agent.param" (list . "agent.kubernetes-events")) "false" }}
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
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-applications
subjects:
  {{- include "tiphys-agent.subject" . | nindent 2 }}
{{- else }}
{{- range .Values.rbac.namespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-applications
  namespace: {{ . }}
  {{- include "tiphys-agent.clusterMetadata" $ | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-applications
subjects:
  {{- include "tiphys-agent.subject" $ | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
