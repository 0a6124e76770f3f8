# Rendered from manifests/helm/tiphys-agent with the values.yaml beside: hack/manifests.sh write
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: argocd-agent-agent
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: argocd-agent-agent
      app.kubernetes.io/part-of: argocd-agent
      app.kubernetes.io/component: agent
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - {port: metrics, protocol: TCP}
        - {port: healthz, protocol: TCP}
  egress:
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    # Policies see the port of the pod, not that of its Service.
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: openshift-dns
      ports:
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    - ports:
        # Principals of both sites, and API server.
        - {port: 443, protocol: TCP}
        - {port: 8443, protocol: TCP}
        - {port: 6443, protocol: TCP}
    - to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [argocd-redis, argocd-redis-ha-haproxy]}
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: argocd
      ports:
        - {port: 6379, protocol: TCP}

---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: argocd-agent-agent
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: argocd-agent-agent
      app.kubernetes.io/part-of: argocd-agent
      app.kubernetes.io/component: agent

---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: argocd-agent-agent
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
automountServiceAccountToken: false

---
apiVersion: v1
kind: ConfigMap
metadata:
  name: argocd-agent-params
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
data:
  agent.creds: "mtls:any"
  agent.healthz.port: "8002"
  agent.metrics.port: "8181"
  agent.mode: "autonomous"
  agent.server.address: "principal.example.com"
  agent.server.port: "443"
  agent.unready-when-paused: "false"
  agent.namespace: "argocd"

---
# The UID of this namespace identifies the cluster. Without it, the principal cannot refuse a second cluster with the agent's name.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: argocd-agent-agent-identity
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
rules:
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [kube-system]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: argocd-agent-agent-identity
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: argocd-agent-agent-identity
subjects:
  - kind: ServiceAccount
    name: argocd-agent-agent
    namespace: argocd

---
# A managed agent creates, updates and deletes copies of the control plane's resources. An autonomous one writes only
# refreshes and operations to Applications, and a missing key to Argo CD's Secret.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: argocd-agent-agent
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
rules:
  # Made from the table of kinds: make generate
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-gpg-keys-cm]
    verbs: [get, list, watch]
  - apiGroups: ["argoproj.io"]
    resources: [appprojects]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, watch]
  - apiGroups: ["argoproj.io"]
    resources: [applications]
    verbs: [get, list, watch]
  - apiGroups: ["argoproj.io"]
    resources: [applications]
    verbs: [update]
  # Argo CD's settings, the cluster's facts, and local pauses.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-cm, tiphys-cluster-facts, tiphys-control]
    verbs: [get, list, watch]
  # The standby's address, for a restart while the active site is down.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-agent-sites]
    verbs: [get, update]
  # Creates the agent's own ConfigMaps. RBAC cannot limit `create` to names.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  # Adds `server.secretkey` if it is missing, without which Argo CD misses changes of its settings.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [argocd-secret]
    verbs: [update]
  # Argo CD's version and settings, the cause of a stalled controller, and the old pod of a rolling update.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  # A stall of the application controller, for a restart during it.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-agent-stall]
    verbs: [get, update]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
---
# The agent renews its client certificate.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: argocd-agent-agent-renewal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [argocd-agent-client-tls]
    verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: argocd-agent-agent
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: argocd-agent-agent
subjects:
  - kind: ServiceAccount
    name: argocd-agent-agent
    namespace: argocd
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: argocd-agent-agent-renewal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: argocd-agent-agent-renewal
subjects:
  - kind: ServiceAccount
    name: argocd-agent-agent
    namespace: argocd

---
apiVersion: v1
kind: Service
metadata:
  name: argocd-agent-agent-metrics
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
spec:
  # A disconnected agent is not ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
  ports:
    - {name: metrics, port: 8181, targetPort: metrics, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: argocd-agent-agent-healthz
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
spec:
  # A disconnected agent is not ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
  ports:
    - {name: healthz, port: 8002, targetPort: healthz, protocol: TCP}

---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: argocd-agent-agent
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-agent
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: agent
    app.kubernetes.io/version: 0.3.0
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: argocd-agent-agent
      app.kubernetes.io/part-of: argocd-agent
      app.kubernetes.io/component: agent
  template:
    metadata:
      labels:
        app.kubernetes.io/name: argocd-agent-agent
        app.kubernetes.io/part-of: argocd-agent
        app.kubernetes.io/component: agent
      annotations:
        # Restarts the pod when options change: they are read at start.
        checksum/params: ffd2540860de9f088310f8805b6a2936733f3721bfdb49fe7d859456e97bb2c3
    spec:
      serviceAccountName: argocd-agent-agent
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        fsGroup: 999
        runAsGroup: 999
        runAsNonRoot: true
        runAsUser: 999
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: argocd-agent-agent
          image: tiphys:0.3.0
          imagePullPolicy: IfNotPresent
          args: [agent]
          ports:
            - name: metrics
              containerPort: 8181
            - name: healthz
              containerPort: 8002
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
            limits:
              memory: 256Mi
            requests:
              cpu: 20m
              memory: 32Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: userpass-passwd, mountPath: /app/config/creds, readOnly: true}
            - {name: redis-tls-ca, mountPath: /app/config/redis-tls, readOnly: true}
          env:
            # Made from the options: make generate
            - name: REDIS_PASSWORD
              valueFrom:
                secretKeyRef: {name: argocd-redis, key: auth, optional: true}
            - name: TIPHYS_ARGOCD_REDIS_SERVER
              valueFrom:
                configMapKeyRef: {name: argocd-cmd-params-cm, key: redis.server, optional: true}
            - name: TIPHYS_CONFIG
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.config, optional: true}
            - name: ARGOCD_AGENT_REMOTE_SERVER
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.server.address, optional: true}
            - name: ARGOCD_AGENT_REMOTE_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.server.port, optional: true}
            - name: ARGOCD_AGENT_CREDS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.creds, optional: true}
            - name: ARGOCD_AGENT_MODE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.mode, optional: true}
            - name: TIPHYS_AGENT_ROLE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.role, optional: true}
            - name: TIPHYS_AGENT_CAPABILITIES
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.capabilities, optional: true}
            - name: TIPHYS_AGENT_LIVENESS_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.liveness-interval, optional: true}
            - name: ARGOCD_AGENT_KEEP_ALIVE_PING_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.keep-alive.interval, optional: true}
            - name: ARGOCD_AGENT_HEARTBEAT_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.heartbeat.interval, optional: true}
            - name: TIPHYS_AGENT_ANNOUNCE_VERSION
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.announce-version, optional: true}
            - name: ARGOCD_AGENT_ENABLE_COMPRESSION
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.compression.enable, optional: true}
            - name: ARGOCD_AGENT_GRPC_MAX_MESSAGE_SIZE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.grpc-max-message-size, optional: true}
            - name: ARGOCD_AGENT_ENABLE_WEBSOCKET
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.websocket.enable, optional: true}
            - name: ARGOCD_AGENT_TLS_ROOT_CA_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.tls.root-ca-secret-name, optional: true}
            - name: ARGOCD_AGENT_TLS_ROOT_CA_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.tls.root-ca-path, optional: true}
            - name: ARGOCD_AGENT_TLS_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.tls.secret-name, optional: true}
            - name: ARGOCD_AGENT_TLS_CLIENT_CERT_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.tls.client.cert-path, optional: true}
            - name: ARGOCD_AGENT_TLS_CLIENT_KEY_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.tls.client.key-path, optional: true}
            - name: ARGOCD_AGENT_TLS_INSECURE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.tls.client.insecure, optional: true}
            - name: ARGOCD_AGENT_INSECURE_PLAINTEXT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.tls.insecure-plaintext, optional: true}
            - name: ARGOCD_AGENT_SPIRE_AGENT_SOCKET
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.spire.socket-path, optional: true}
            - name: ARGOCD_AGENT_SPIRE_AUTH_METHOD
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.spire.auth-method, optional: true}
            - name: TIPHYS_AGENT_SPIRE_PRINCIPAL_ID
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.spire-principal-id, optional: true}
            - name: ARGOCD_AGENT_TLS_MIN_VERSION
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.tls.min-version, optional: true}
            - name: ARGOCD_AGENT_TLS_MAX_VERSION
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.tls.max-version, optional: true}
            - name: ARGOCD_AGENT_TLS_CIPHERSUITES
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.tls.ciphersuites, optional: true}
            - name: ARGOCD_AGENT_ALLOWED_NAMESPACES
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.allowed-namespaces, optional: true}
            - name: ARGOCD_AGENT_DESTINATION_BASED_MAPPING
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.destination-based-mapping, optional: true}
            - name: ARGOCD_AGENT_CREATE_NAMESPACE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.create-namespace, optional: true}
            - name: ARGOCD_AGENT_ON_APPLICATION_RECREATE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.on-application-recreate, optional: true}
            - name: ARGOCD_AGENT_SOURCE_UID_MISMATCH_POLICY
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.source-uid-mismatch-policy, optional: true}
            - name: ARGOCD_AGENT_ADOPTION_POLICY
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.adoption-policy, optional: true}
            - name: TIPHYS_AGENT_PRESERVED_ANNOTATIONS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.preserved-annotations, optional: true}
            - name: TIPHYS_AGENT_PRESERVED_LABELS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.preserved-labels, optional: true}
            - name: ARGOCD_AGENT_BUFFER_INFORMER_EVENT_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.buffer-informer-event-interval, optional: true}
            - name: TIPHYS_AGENT_UNCHANGED_STATUS_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.unchanged-status-interval, optional: true}
            - name: TIPHYS_AGENT_RESYNC_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.resync-interval, optional: true}
            - name: TIPHYS_AGENT_SYNC_SETTINGS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.sync-settings, optional: true}
            - name: ARGOCD_AGENT_LABEL_SELECTOR
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.label-selector, optional: true}
            - name: TIPHYS_AGENT_CONTROLLER_TIMEOUT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.controller-timeout, optional: true}
            - name: ARGOCD_AGENT_NAMESPACE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.namespace, optional: true}
            - name: TIPHYS_AGENT_KUBERNETES_EVENTS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.kubernetes-events, optional: true}
            - name: ARGOCD_AGENT_ENABLE_RESOURCE_PROXY
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.resource-proxy.enable, optional: true}
            - name: TIPHYS_AGENT_PROXY_POLICY
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.proxy-policy, optional: true}
            - name: TIPHYS_AGENT_PROXY_POLICY_FILE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.proxy-policy-file, optional: true}
            - name: TIPHYS_AGENT_PROXY_READ_ONLY
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.proxy-read-only, optional: true}
            - name: TIPHYS_AGENT_PROXY_WRITE_RULES
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.proxy-write-rules, optional: true}
            - name: TIPHYS_AGENT_PROXY_DENY_SECRETS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.proxy-deny-secrets, optional: true}
            - name: TIPHYS_AGENT_PROXY_IMPERSONATE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.proxy-impersonate, optional: true}
            - name: REDIS_ADDR
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.redis.address, optional: true}
            - name: REDIS_USERNAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.redis.username, optional: true}
            - name: REDIS_CREDS_DIR_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.redis-creds-dir-path, optional: true}
            - name: ARGOCD_AGENT_REDIS_TLS_ENABLED
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.redis.tls.enabled, optional: true}
            - name: ARGOCD_AGENT_REDIS_TLS_CA_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.redis.tls.ca-path, optional: true}
            - name: ARGOCD_AGENT_REDIS_TLS_CA_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.redis-tls-ca-secret-name, optional: true}
            - name: ARGOCD_AGENT_REDIS_TLS_INSECURE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.redis.tls.insecure, optional: true}
            - name: TIPHYS_ARGOCD_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.argocd-name, optional: true}
            - name: ARGOCD_AGENT_CACHE_REFRESH_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.cache.refresh-interval, optional: true}
            - name: TIPHYS_AGENT_REPO_SERVER_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.repo-server-port, optional: true}
            - name: ENABLE_DISTRIBUTED_CONTROL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.enable-distributed-control, optional: true}
            - name: TIPHYS_AGENT_FLEET_CONTROL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.fleet-control, optional: true}
            - name: ENABLE_CHANGE_STREAMS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.enable-change-streams, optional: true}
            - name: CONTROL_POLLING_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.control-polling-interval, optional: true}
            - name: TIPHYS_AGENT_UNREADY_WHEN_PAUSED
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.unready-when-paused, optional: true}
            - name: TIPHYS_AGENT_RUNNER
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.runner, optional: true}
            - name: TIPHYS_AGENT_CATALOG
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.catalog, optional: true}
            - name: TIPHYS_AGENT_CATALOG_IMPORT_LIMIT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.catalog-import-limit, optional: true}
            - name: TIPHYS_AGENT_MESSAGE_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.message-port, optional: true}
            - name: TIPHYS_AGENT_MESSAGE_TOKEN_FILE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.message-token-file, optional: true}
            - name: TIPHYS_AGENT_MESSAGE_SINK
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.message-sink, optional: true}
            - name: TIPHYS_BUS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.bus, optional: true}
            - name: TIPHYS_BUS_CA
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.bus-ca, optional: true}
            - name: TIPHYS_BUS_CREDENTIALS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.bus-credentials, optional: true}
            - name: TIPHYS_BUS_TLS_FIRST
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.bus-tls-first, optional: true}
            - name: TIPHYS_BUS_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.bus-name, optional: true}
            - name: ARGOCD_AGENT_LOG_LEVEL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.log.level, optional: true}
            - name: ARGOCD_AGENT_LOG_FORMAT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.log.format, optional: true}
            - name: ARGOCD_AGENT_METRICS_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.metrics.port, optional: true}
            - name: ARGOCD_AGENT_HEALTH_CHECK_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.healthz.port, optional: true}
            - name: ARGOCD_AGENT_PPROF_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.pprof.port, optional: true}
            - name: ARGOCD_AGENT_OTLP_ADDRESS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.otlp-address, optional: true}
            - name: ARGOCD_AGENT_OTLP_INSECURE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.otlp-insecure, optional: true}
            - name: TIPHYS_AGENT_OTLP_CA_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.otlp-ca-path, optional: true}
            - name: ARGOCD_AGENT_FULL_DETAIL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.full-detail, optional: true}
            - name: ARGOCD_AGENT_INFORMER_SYNC_TIMEOUT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.informer-sync-timeout, optional: true}
            - name: ARGOCD_AGENT_IGNORE_UNMANAGED_APPS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: agent.ignore-unmanaged-apps, optional: true}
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
