{{- if include "tiphys-agent.argocd.isInstalled" . }}
{{- $values := default dict .Values.argocd.redis }}
{{- $image := default "public.ecr.aws/docker/library/redis:8.2.3-alpine" $values.image }}
{{- $resources := default (fromYaml "{requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 512Mi}}") $values.resources }}
{{- $metadata := include "tiphys-agent.argocd.metadata" (list . "redis") }}
{{ include "tiphys-agent.argocd.serviceAccount" (list . "redis" $values) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: argocd-redis
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      {{- include "tiphys-agent.argocd.selector" "redis" | nindent 6 }}
  template:
    metadata:
      {{- include "tiphys-agent.argocd.podMetadata" (list . "redis" $values) | nindent 6 }}
    spec:
      {{- include "tiphys-agent.argocd.pod" (list . "redis" $values) | nindent 6 }}
      automountServiceAccountToken: true
      initContainers:
        # Creates the Secret argocd-redis unless it exists. A password from a template would change at each sync of an Application.
        - name: password
          image: {{ include "tiphys-agent.argocd.image" . }}
          command: [argocd, admin, redis-initial-password]
          {{- include "tiphys-agent.argocd.container" (list . $resources) | nindent 10 }}
      containers:
        - name: redis
          image: {{ include "tiphys-agent.argocd.fromRegistry" (list . $image) }}
          # Redis is only a cache, so it writes no files.
          command: [redis-server, --save, "", --requirepass, $(REDIS_PASSWORD)]
          {{- include "tiphys-agent.argocd.container" (list . $resources) | nindent 10 }}
          ports:
            - {name: redis, containerPort: 6379}
          readinessProbe:
            tcpSocket: {port: redis}
            periodSeconds: 5
          env:
            - {{ include "tiphys-agent.argocd.redisPassword" . }}
            {{- with $values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: argocd-redis
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  selector:
    app.kubernetes.io/name: argocd-redis
  ports:
    - {name: tcp-redis, port: 6379, protocol: TCP}
{{- if .Values.rbac.create }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: argocd-redis
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [argocd-redis], verbs: [get]}
  # RBAC cannot limit `create` to names.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: argocd-redis
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: argocd-redis}
subjects:
  - {kind: ServiceAccount, name: argocd-redis, namespace: {{ .Release.Namespace }}}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: argocd-redis
  namespace: {{ .Release.Namespace }}
  {{- $metadata | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tiphys-agent.argocd.selector" "redis" | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "tiphys-agent.selector" . | nindent 14 }}
        {{- range list "application-controller" "repo-server" }}
        - podSelector:
            matchLabels:
              {{- include "tiphys-agent.argocd.selector" . | nindent 14 }}
        {{- end }}
      ports:
        - {port: redis, protocol: TCP}
{{- end }}
{{- end }}
