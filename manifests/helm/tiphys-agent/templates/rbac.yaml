{{- if .Values.rbac.create }}
{{- $name := include "tiphys-agent.name" . }}
{{- $mapped := eq (include "tiphys-agent.param" (list . "agent.destination-based-mapping")) "true" }}
{{- if eq (include "tiphys-agent.param" (list . "agent.mode")) "managed" }}
# Managed mode: the agent creates, updates and deletes copies of the control plane's resources.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
rules:
  - apiGroups: [argoproj.io]
    resources: [applications, appprojects]
    verbs: [get, list, watch, create, update, delete]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, watch, create, update, delete]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-gpg-keys-cm]
    verbs: [get, list, watch, update]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-cm, tiphys-control]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
{{- else }}
# Autonomous mode: this cluster owns its resources. The agent writes only refreshes and operations to Applications.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
rules:
  - apiGroups: [argoproj.io]
    resources: [applications]
    verbs: [get, list, watch, update]
  - apiGroups: [argoproj.io]
    resources: [appprojects]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-gpg-keys-cm, argocd-cm, tiphys-control]
    verbs: [get, list, watch]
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
# The UID of this namespace identifies the cluster.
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
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-applications
  {{- include "tiphys-agent.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [argoproj.io]
    resources: [applications]
    verbs: {{ ternary "[create, update, delete]" "[update]" (eq (include "tiphys-agent.param" (list . "agent.mode")) "managed") }}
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
