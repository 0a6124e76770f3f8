apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "tiphys-principal.name" . }}
  {{- include "tiphys-principal.metadata" . | nindent 2 }}
spec:
  replicas: {{ include "tiphys-principal.replicas" . }}
  strategy:
    {{- if gt (include "tiphys-principal.replicas" . | int) 1 }}
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
    {{- else }}
    # A single pod may replace one of argocd-agent, which must not run at the same time.
    type: Recreate
    {{- end }}
  selector:
    matchLabels:
      {{- include "tiphys-principal.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "tiphys-principal.selector" . | nindent 8 }}
        {{- include "tiphys-principal.podLabels" (list . .Values.podLabels) | nindent 8 }}
      annotations:
        # Restarts the pod when options change: they are read at start.
        checksum/params: {{ include "tiphys-principal.allParams" . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "tiphys-principal.serviceAccount" . }}
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with include "tiphys-principal.imagePullSecrets" . }}
      imagePullSecrets:
        {{- . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      containers:
        - name: argocd-agent-principal
          image: {{ include "tiphys-principal.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [principal]
          ports:
            - name: principal
              containerPort: {{ include "tiphys-principal.port" (list . "principal.listen.port" 8443) }}
            - name: resource-proxy
              containerPort: {{ include "tiphys-principal.port" (list . "principal.resource-proxy-listen-port" 9090) }}
            - name: redis-proxy
              containerPort: {{ include "tiphys-principal.port" (list . "principal.redis-proxy-port" 6379) }}
            {{- with include "tiphys-principal.port" (list . "principal.metrics.port" 8000) | int }}
            - name: metrics
              containerPort: {{ . }}
            {{- end }}
            {{- with include "tiphys-principal.anyWebPort" . }}
            - name: web
              containerPort: {{ . }}
            {{- end }}
            {{- if gt (include "tiphys-principal.replicas" . | int) 1 }}
            - name: peers
              containerPort: {{ include "tiphys-principal.port" (list . "principal.peer-port" 8005) }}
            {{- end }}
            - name: healthz
              containerPort: {{ include "tiphys-principal.port" (list . "principal.healthz.port" 8003) }}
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
            - {name: jwt-secret, mountPath: /app/config/jwt, readOnly: true}
            - {name: userpass-passwd, mountPath: /app/config/userpass, readOnly: true}
            - {name: redis-proxy-server-tls, mountPath: /app/config/redis-proxy-server-tls, readOnly: true}
            - {name: redis-tls-ca, mountPath: /app/config/redis-tls, readOnly: true}
            {{- range $volume, $_ := include "tiphys-principal.brokerSecrets" . | fromJson }}
            - {name: {{ $volume }}, mountPath: /app/config/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            {{- include "tiphys-principal.environment" . | nindent 12 }}
            {{- if and (gt (include "tiphys-principal.replicas" . | int) 1) (not (contains `"name":"TIPHYS_PRINCIPAL_PEER_HOST"` (toJson .Values.extraEnv))) }}
            - name: TIPHYS_PRINCIPAL_PEER_HOST
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: jwt-secret
          secret: {secretName: argocd-agent-jwt, optional: true}
        - name: userpass-passwd
          secret: {secretName: argocd-agent-principal-userpass, optional: true}
        - name: redis-proxy-server-tls
          secret: {secretName: argocd-redis-proxy-tls, optional: true}
        - name: redis-tls-ca
          secret:
            secretName: argocd-redis-tls
            optional: true
            items:
              - {key: ca.crt, path: ca.crt}
        {{- range $volume, $secret := include "tiphys-principal.brokerSecrets" . | fromJson }}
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
      {{- if .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml .Values.topologySpreadConstraints | nindent 8 }}
      {{- else if gt (include "tiphys-principal.replicas" . | int) 1 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "tiphys-principal.selector" . | nindent 14 }}
      {{- end }}
