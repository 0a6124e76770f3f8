{{- $promotes := include "tiphys-principal.param" (list . "principal.ha-auto-promote") | int }}
{{- if and (eq (include "tiphys-principal.param" (list . "principal.ha-enabled")) "true") $promotes (gt (include "tiphys-principal.replicas" . | int) 1) }}
{{- fail "principal.ha-auto-promote needs a single principal: set replicas to 1, or remove it from params" }}
{{- end }}
{{- if and (eq (include "tiphys-principal.param" (list . "principal.ha-enabled")) "true") .Values.rbac.create }}
{{- $name := include "tiphys-principal.name" . }}
# A standby copies Argo CD's resources of the other site. The active site reads them for it.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-second-site
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
rules:
  - apiGroups: [argoproj.io]
    resources: [applications, applicationsets]
    verbs: [get, list, watch, create, update, patch, delete]
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-second-site
  {{- include "tiphys-principal.clusterMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-second-site
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
---
# Projects, repositories, clusters, keys and pauses are in the principal's namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-second-site
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
rules:
  - apiGroups: [argoproj.io]
    resources: [appprojects]
    verbs: [patch]
  - apiGroups: [""]
    resources: [secrets, configmaps]
    verbs: [get, list, watch, create, update, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-second-site
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-second-site
subjects:
  {{- include "tiphys-principal.subject" . | nindent 2 }}
{{- end }}
