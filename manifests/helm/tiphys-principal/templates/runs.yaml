{{- if (.Values.runs).enabled }}
{{- $name := printf "%s-runs" (include "tiphys-principal.name" .) }}
{{- $own := default .Release.Namespace (include "tiphys-principal.param" (list . "principal.namespace")) }}
{{- $namespace := default (printf "%s-runs" $own) (include "tiphys-principal.param" (list . "principal.runs-namespace")) }}
{{- if and (hasKey (include "tiphys-principal.givenParams" . | fromJson) "principal.web-port") (not (include "tiphys-principal.port" (list . "principal.web-port" 0) | int)) }}
{{- fail "runs.enabled needs the web port: remove principal.web-port from params, or give it a port" }}
{{- end }}
{{- if has $namespace (list $own .Release.Namespace) }}
{{- fail "the principal could change Argo CD's ConfigMaps: choose another principal.runs-namespace" }}
{{- end }}
{{- if dig "createNamespace" true .Values.runs }}
{{- $present := lookup "v1" "Namespace" "" $namespace }}
{{- if or (not $present) (eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $present) .Release.Name) }}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ $namespace }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
  # It has the record of who ran what.
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
---
{{- end }}
{{- end }}
{{- if .Values.rbac.create }}
# One ConfigMap for each run of a remote command.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
---
# Ends the queued runs and output streams of users who lose their permission.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-reviews-{{ $own }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-reviews-{{ $own }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-reviews-{{ $own }}
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
{{- if dig "operatorAccount" true .Values.runs }}
---
# `tiphys run` takes a token of this account for administrators whose kubeconfig has only a client certificate.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tiphys-operator
  namespace: {{ $own }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
automountServiceAccountToken: false
---
# For the ServiceAccount tiphys-operator, which may run all commands and approve none.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-{{ $own }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
rules:
  - nonResourceURLs: [/tiphys/fleet]
    verbs: [get]
  - nonResourceURLs: [/tiphys/run/*]
    verbs: [get, post]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-{{ $own }}
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-{{ $own }}
subjects:
  - {kind: ServiceAccount, name: tiphys-operator, namespace: {{ $own }}}
{{- end }}
{{- end }}
{{- end }}
