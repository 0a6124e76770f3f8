apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "tiphys-agent.name" . }}
  {{- include "tiphys-agent.metadata" . | nindent 2 }}
spec:
  replicas: 1
  {{- if include "tiphys-agent.isRolling" . }}
  {{- $strategy := default dict .Values.updateStrategy }}
  # The old pod stays until the new one has proven that it connects, and delivers the rollback if it does not.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  minReadySeconds: {{ dig "minReadySeconds" 60 $strategy | int }}
  progressDeadlineSeconds: {{ dig "progressDeadlineSeconds" 600 $strategy | int }}
  {{- else }}
  strategy:
    type: Recreate
  {{- end }}
  selector:
    matchLabels:
      {{- include "tiphys-agent.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "tiphys-agent.selector" . | nindent 8 }}
        {{- include "tiphys-agent.podLabels" (list . .Values.podLabels) | nindent 8 }}
      annotations:
        # Restarts the pod when options change: they are read at start.
        checksum/params: {{ include "tiphys-agent.allParams" . | sha256sum }}
        {{- with (.Values.join).token }}
        checksum/join: {{ sha256sum . }}
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "tiphys-agent.serviceAccount" . }}
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with include "tiphys-agent.imagePullSecrets" . }}
      imagePullSecrets:
        {{- . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- if or (.Values.join).token (.Values.join).existingSecret }}
      {{- $params := include "tiphys-agent.allParams" . | fromJson }}
      {{- $host := include "tiphys-agent.param" (list . "agent.server.address") }}
      initContainers:
        - name: join
          image: {{ include "tiphys-agent.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - join
            - --idempotent
            - --namespace={{ .Release.Namespace }}
            - {{ printf "--server=%s:%s" $host (include "tiphys-agent.port" (list . "agent.server.port" 443)) | quote }}
            {{- range $flag := list "bus" "bus-ca" "bus-credentials" "bus-tls-first" }}
            {{- with get $params (printf "agent.%s" $flag) }}
            - {{ printf "--%s=%v" $flag . | quote }}
            {{- end }}
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            {{- range $volume, $_ := include "tiphys-agent.brokerSecrets" . | fromJson }}
            - {name: {{ $volume }}, mountPath: /app/config/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            - name: TIPHYS_JOIN_TOKEN
              valueFrom:
                {{- with .Values.join.existingSecret }}
                # An agent that has joined must start without this Secret, too.
                secretKeyRef: {name: {{ quote . }}, key: token, optional: true}
                {{- else }}
                secretKeyRef: {name: {{ include "tiphys-agent.name" . }}-join, key: token}
                {{- end }}
            {{- with .Values.join.name }}
            - {name: TIPHYS_JOIN_NAME, value: {{ quote . }}}
            {{- end }}
            {{- with .Values.join.ca }}
            - {name: TIPHYS_JOIN_CA_DATA, value: {{ quote . }}}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- else if include "tiphys-agent.isRolling" . }}
      # Without this, an Application that adopts a Helm release would leave the container `join` in place, with its old image.
      initContainers: null
      {{- end }}
      containers:
        - name: argocd-agent-agent
          image: {{ include "tiphys-agent.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if eq .Values.resourceProxy.role "read" }}
          # These are flags, because an image that lacks them would ignore variables, and pass Secrets on.
          args: [agent, --proxy-deny-secrets{{ with include "tiphys-agent.writeLimit" . }}, {{ . }}{{ end }}]
          {{- else }}
          args: [agent]
          {{- end }}
          ports:
            {{- with include "tiphys-agent.port" (list . "agent.metrics.port" 8181) | int }}
            - name: metrics
              containerPort: {{ . }}
            {{- end }}
            {{- with include "tiphys-agent.repoServerPort" . | int }}
            - name: repo-server
              containerPort: {{ . }}
            {{- end }}
            {{- if (.Values.messages).tokenSecret }}
            - name: messages
              containerPort: {{ include "tiphys-agent.port" (list . "agent.message-port" 8090) }}
            {{- end }}
            - name: healthz
              containerPort: {{ include "tiphys-agent.port" (list . "agent.healthz.port" 8002) }}
          startupProbe:
            httpGet: {path: /livez, port: healthz}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: healthz}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: healthz}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: userpass-passwd, mountPath: /app/config/creds, readOnly: true}
            - {name: redis-tls-ca, mountPath: /app/config/redis-tls, readOnly: true}
            {{- range $volume, $_ := include "tiphys-agent.brokerSecrets" . | fromJson }}
            - {name: {{ $volume }}, mountPath: /app/config/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            {{- include "tiphys-agent.environment" . | nindent 12 }}
            {{- if include "tiphys-agent.isRolling" . }}
            - name: TIPHYS_AGENT_POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: userpass-passwd
          secret:
            secretName: argocd-agent-agent-userpass
            optional: true
            items:
              - {key: credentials, path: userpass.creds}
        - name: redis-tls-ca
          secret:
            secretName: argocd-redis-tls
            optional: true
            items:
              - {key: ca.crt, path: ca.crt}
        {{- range $volume, $secret := include "tiphys-agent.brokerSecrets" . | fromJson }}
        - name: {{ $volume }}
          secret: {secretName: {{ quote $secret.name }}, optional: true}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.hostAliases }}
      hostAliases:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
