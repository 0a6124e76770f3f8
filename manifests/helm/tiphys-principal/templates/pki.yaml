{{- define "tiphys-principal.pki.name" -}}
{{- default "tiphys" .Values.fullnameOverride }}-pki
{{- end }}

{{- define "tiphys-principal.pki.selector" -}}
app.kubernetes.io/name: {{ include "tiphys-principal.pki.name" . }}
app.kubernetes.io/part-of: argocd-agent
app.kubernetes.io/component: pki
{{- end }}

{{- /* The metadata of an object that exists only while the hook runs: (list . WEIGHT) */ -}}
{{- define "tiphys-principal.pki.metadata" -}}
{{- $root := first . -}}
name: {{ include "tiphys-principal.pki.name" $root }}
namespace: {{ $root.Release.Namespace }}
labels:
  {{- include "tiphys-principal.pki.selector" $root | nindent 2 }}
  {{- include "tiphys-principal.objectLabels" (list $root dict) | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- /*
A Job creates the Secrets, because Argo CD renders a chart without seeing the cluster, and would get a new CA from each rendering.
They are no part of the release, so neither a prune nor an uninstall deletes them. A standby must have those of the active site.
*/ -}}
{{- if and .Values.host (ne (include "tiphys-principal.param" (list . "principal.ha-preferred-role")) "replica") }}
{{- $name := include "tiphys-principal.pki.name" . }}
{{- if not .Values.rbac.create }}
{{- fail "host needs rbac.create for its Job: leave it out, and run `tiphys pki init --dns HOST` yourself" }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "tiphys-principal.pki.metadata" (list . -1) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "tiphys-principal.pki.metadata" (list . -2) | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-agent-principal-identity]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "tiphys-principal.pki.metadata" (list . -1) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "tiphys-principal.pki.metadata" (list . -1) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tiphys-principal.pki.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress:
    - ports:
        - {port: 53, protocol: UDP}
        {{- range .Values.networkPolicy.apiServerPorts }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tiphys-principal.pki.metadata" (list . 0) | nindent 2 }}
spec:
  backoffLimit: 1
  # Otherwise an image that cannot be pulled would hold Argo CD's sync, and with it the correction, for ever.
  activeDeadlineSeconds: 280
  # kubectl cannot apply another image to a Job that it has left behind.
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        {{- include "tiphys-principal.pki.selector" . | nindent 8 }}
        {{- /* A sidecar would keep the Job from ending. */}}
        {{- $labels := merge (dict "sidecar.istio.io/inject" "false") (default dict .Values.podLabels) }}
        {{- include "tiphys-principal.podLabels" (list . $labels) | nindent 8 }}
      annotations:
        linkerd.io/inject: disabled
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}
      enableServiceLinks: false
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with include "tiphys-principal.imagePullSecrets" . }}
      imagePullSecrets:
        {{- . | nindent 8 }}
      {{- end }}
      containers:
        - name: pki
          image: {{ include "tiphys-principal.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - pki
            - init
            - --only-first-ca
            - --principal-namespace={{ .Release.Namespace }}
            - {{ printf "--%s=%s" (regexMatch "^[0-9.]+$|:" .Values.host | ternary "ip" "dns") .Values.host | quote }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
