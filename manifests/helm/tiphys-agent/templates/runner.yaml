{{- /* helm upgrade --reuse-values ignores the defaults of values.yaml, so every value of the runner may be missing. */ -}}
{{- if (.Values.runner).enabled }}
{{- $runner := .Values.runner }}
{{- $name := include "tiphys-agent.runner.name" . }}
{{- $namespace := include "tiphys-agent.runner.namespace" . }}
{{- $commands := printf "%s-commands" (default "tiphys" .Values.fullnameOverride) }}
{{- $grace := default .Values.terminationGracePeriodSeconds $runner.terminationGracePeriodSeconds | int }}
{{- /* Only if the folder has nothing but the chart's files: scripts beside them would still be delayed by the kubelet. */}}
{{- $watches := and $runner.commands .Values.rbac.create (not (regexMatch "--commands|RUNNER_COMMANDS|/etc/tiphys/commands" (toJson (list $runner.args $runner.env $runner.volumeMounts)))) }}
{{- if and $runner.sessions (has $namespace (list .Release.Namespace (include "tiphys-agent.param" (list . "agent.namespace")))) }}
{{- fail "runner.sessions lets the runner create pods, which could read Argo CD's Secrets: choose another runner.namespace" }}
{{- end }}
{{- if and (dig "createNamespace" true $runner) (ne $namespace .Release.Namespace) }}
{{- $present := lookup "v1" "Namespace" "" $namespace }}
{{- if or (not $present) (eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $present) .Release.Name) }}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ $namespace }}
  {{- include "tiphys-agent.runner.labels" . | nindent 2 }}
  # Volumes, sessions and commands in it may belong to others.
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
---
{{- end }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  {{- include "tiphys-agent.runner.labels" . | nindent 2 }}
automountServiceAccountToken: false
{{- with $runner.commands }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $commands }}
  namespace: {{ $namespace }}
  {{- include "tiphys-agent.runner.labels" $ | nindent 2 }}
data:
  {{- range $command, $file := . }}
  {{ $command }}.yaml: |
    {{- toYaml $file | nindent 4 }}
  {{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  {{- include "tiphys-agent.runner.labels" . | nindent 2 }}
spec:
  replicas: 1
  # Never run two pods: one journal knows which runs have started.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "tiphys-agent.runner.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "tiphys-agent.runner.selector" . | nindent 8 }}
        {{- include "tiphys-agent.podLabels" (list . dict) | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ $grace }}
      securityContext:
        {{- toYaml (default .Values.podSecurityContext $runner.podSecurityContext) | nindent 8 }}
      {{- with include "tiphys-agent.imagePullSecrets" . }}
      imagePullSecrets:
        {{- . | nindent 8 }}
      {{- end }}
      initContainers:
        # The programs are static, so they run in every image.
        - name: programs
          image: {{ include "tiphys-agent.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [runner, copy, /opt/tiphys]
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: tiphys-programs, mountPath: /opt/tiphys}
      containers:
        # It listens on loopback only, which no probe reaches.
        - name: runner
          image: {{ required "runner.image is missing: an image with the programs that the commands start" $runner.image | quote }}
          command: [/opt/tiphys/tiphys, runner]
          args:
            - --listen=127.0.0.1:8505
            {{- if $runner.sessions }}
            - --providers=kubernetes
            {{- end }}
            {{- range $runner.args }}
            - {{ quote . }}
            {{- end }}
          resources:
            {{- toYaml (default .Values.resources $runner.resources) | nindent 12 }}
          securityContext:
            {{- toYaml (default .Values.securityContext $runner.securityContext) | nindent 12 }}
          volumeMounts:
            - {name: tiphys-programs, mountPath: /opt/tiphys, readOnly: true}
            - {name: tiphys-commands, mountPath: /etc/tiphys/commands, readOnly: true}
            - {name: tiphys-data, mountPath: /var/lib/tiphys}
            - {name: tiphys-tmp, mountPath: /tmp}
            {{- with $runner.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            {{- if not (contains "TIPHYS_RUNNER_SHUTDOWN_TIMEOUT" (toJson $runner.env)) }}
            - {name: TIPHYS_RUNNER_SHUTDOWN_TIMEOUT, value: {{ $grace }}s}
            {{- end }}
            {{- if $watches }}
            - {name: TIPHYS_RUNNER_COMMANDS_CONFIGMAP, value: {{ $commands }}}
            {{- end }}
            {{- with $runner.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: tiphys-programs, emptyDir: {}}
        - name: tiphys-commands
          configMap: {name: {{ $commands }}, optional: true}
        - name: tiphys-data
          {{- toYaml (default (dict "emptyDir" dict) $runner.storage) | nindent 10 }}
        - {name: tiphys-tmp, emptyDir: {}}
        {{- with $runner.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with default .Values.nodeSelector $runner.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with default .Values.tolerations $runner.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- if .Values.rbac.create }}
---
# The agent reaches the runner by a port-forward.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-access
  namespace: {{ $namespace }}
  {{- include "tiphys-agent.runner.labels" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods/portforward]
    verbs: [get, create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-access
  namespace: {{ $namespace }}
  {{- include "tiphys-agent.runner.labels" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-access
subjects:
  {{- include "tiphys-agent.subject" . | nindent 2 }}
{{- $rules := default list $runner.rules }}
{{- if $watches }}
{{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "configmaps") "resourceNames" (list $commands) "verbs" (list "list" "watch")) }}
{{- end }}
{{- if $runner.sessions }}
{{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "create" "get" "list" "delete")) }}
{{- $rules = append $rules (dict "apiGroups" (list "") "resources" (list "pods/exec") "verbs" (list "get" "create")) }}
{{- end }}
{{- range $kind, $granted := dict "Role" $rules "ClusterRole" $runner.clusterRules }}
{{- if $granted }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  {{- if eq $kind "Role" }}
  namespace: {{ $namespace }}
  {{- end }}
  {{- include "tiphys-agent.runner.labels" $ | nindent 2 }}
rules:
  {{- toYaml $granted | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $name }}
  {{- if eq $kind "Role" }}
  namespace: {{ $namespace }}
  {{- end }}
  {{- include "tiphys-agent.runner.labels" $ | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ $name }}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ $namespace }}}
{{- end }}
{{- end }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  {{- include "tiphys-agent.runner.labels" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tiphys-agent.runner.selector" . | nindent 6 }}
  # No ingress: a port-forward begins inside the pod.
  policyTypes: [Ingress, Egress]
  egress:
    {{- include "tiphys-agent.dns" . | nindent 4 }}
    - ports:
        {{- range .Values.networkPolicy.apiServerPorts }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    {{- with $runner.egress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
