# Rendered from manifests/helm/tiphys-principal with the values.yaml beside: hack/manifests.sh write
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: argocd-agent-principal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: argocd-agent-principal
      app.kubernetes.io/part-of: argocd-agent
      app.kubernetes.io/component: principal
  policyTypes: [Ingress, Egress]
  ingress:
    # Agents and a second site may connect from any address. They are authenticated by their certificates.
    - ports:
        - {port: principal, protocol: TCP}
    # Only Argo CD: the Redis proxy accepts the password of Redis, which other pods may know.
    - from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [argocd-server, argocd-repo-server, argocd-application-controller]}
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: argocd
      ports:
        - {port: resource-proxy, protocol: TCP}
        - {port: redis-proxy, protocol: TCP}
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
        - {port: 443, protocol: TCP}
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
    # The repo-server, for clusters whose manifests the control plane renders.
    - to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [argocd-repo-server]}
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: argocd
      ports:
        - {port: 8081, protocol: TCP}

---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: argocd-agent-principal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: argocd-agent-principal
      app.kubernetes.io/part-of: argocd-agent
      app.kubernetes.io/component: principal

---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: argocd-agent-principal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
automountServiceAccountToken: false

---
apiVersion: v1
kind: ConfigMap
metadata:
  name: argocd-agent-params
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
data:
  principal.allowed-namespaces: "*"
  principal.auth: "mtls:subject:CN=([^,]+)"
  principal.healthz.port: "8003"
  principal.metrics.port: "8000"

---
# The principal watches Applications in all namespaces with one request.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: argocd-agent-principal
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
rules:
  # Made from the table of kinds: make generate
  - apiGroups: ["argoproj.io"]
    resources: [applications]
    verbs: [get, list, watch]
  # Detects a deleted CRD. Without this, the first Applications that vanish with it can be taken for deletions by users.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [appprojects.argoproj.io, applications.argoproj.io, applicationsets.argoproj.io, progressiverollouts.tiphys.io, rolloutrecords.tiphys.io]
    verbs: [get]
  # The CAs of the API server's clients. Without this, operators cannot log in with a client certificate.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [extension-apiserver-authentication]
    verbs: [get]
  # Checks the permissions of those operators.
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
---
# The principal writes the status of managed agents' Applications, and copies of autonomous agents' Applications.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: argocd-agent-principal-applications
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
rules:
  - apiGroups: [argoproj.io]
    resources: [applications]
    verbs: [create, update, delete]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: argocd-agent-principal
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: argocd-agent-principal
subjects:
  - kind: ServiceAccount
    name: argocd-agent-principal
    namespace: argocd
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: argocd-agent-principal-applications
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: argocd-agent-principal-applications
subjects:
  - kind: ServiceAccount
    name: argocd-agent-principal
    namespace: argocd

---
# Join tokens are single-use: the principal removes a used token from its Secret, one of sixteen.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: argocd-agent-principal-join
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      - argocd-agent-join-tokens-0
      - argocd-agent-join-tokens-1
      - argocd-agent-join-tokens-2
      - argocd-agent-join-tokens-3
      - argocd-agent-join-tokens-4
      - argocd-agent-join-tokens-5
      - argocd-agent-join-tokens-6
      - argocd-agent-join-tokens-7
      - argocd-agent-join-tokens-8
      - argocd-agent-join-tokens-9
      - argocd-agent-join-tokens-a
      - argocd-agent-join-tokens-b
      - argocd-agent-join-tokens-c
      - argocd-agent-join-tokens-d
      - argocd-agent-join-tokens-e
      - argocd-agent-join-tokens-f
    verbs: [patch]
---
# Argo CD's cluster Secrets: created for agents that join or register themselves, and updated to renew their
# certificates and tokens. Without `update`, Argo CD's certificates for joined agents expire after 90 days.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: argocd-agent-principal-clusters
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create, update]
---
# In its own namespace the principal reads certificates, keys, repositories and cluster Secrets, and writes copies of
# autonomous agents' AppProjects.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: argocd-agent-principal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
rules:
  # Made from the table of kinds: make generate
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-gpg-keys-cm]
    verbs: [get, list, watch]
  - apiGroups: ["argoproj.io"]
    resources: [appprojects]
    verbs: [get, list, watch, create, update, delete]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, watch]
  # Revoked certificates.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-agent-tls-blocklist]
    verbs: [get, list, watch]
  # The identity of this control plane.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [argocd-agent-principal-identity]
    verbs: [get]
  # The record of originals. Without it, deletions made while no principal runs need confirmation.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-known-originals]
    verbs: [get, update]
  # Held deletions. Without this, none can be confirmed.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-held-deletions]
    verbs: [get, list, watch, update]
  # The agent registry. Without it, a second cluster with an agent's name goes unnoticed after a restart.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames:
      - tiphys-agents-0
      - tiphys-agents-1
      - tiphys-agents-2
      - tiphys-agents-3
      - tiphys-agents-4
      - tiphys-agents-5
      - tiphys-agents-6
      - tiphys-agents-7
      - tiphys-agents-8
      - tiphys-agents-9
      - tiphys-agents-a
      - tiphys-agents-b
      - tiphys-agents-c
      - tiphys-agents-d
      - tiphys-agents-e
      - tiphys-agents-f
    verbs: [get, update]
  # An older principal's record of each agent's cluster, which takes precedence over the registry.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-clusters]
    verbs: [get, list, watch, update]
  # The last valid setting of global projects, for a restart while argocd-cm is invalid or missing.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [tiphys-global-projects]
    verbs: [get, update]
  # Creates the ConfigMaps above, and one for each pause command. RBAC cannot limit `create` to names.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  # Pause commands and Argo CD's settings. Without this, pauses have no effect, and the principal waits at startup.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [list, watch]
  # The version, arguments and variables of the control plane's Argo CD, to which those of the clusters are compared.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
---
# The principal renews its own certificates, if it has the key of their CA.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: argocd-agent-principal-renewal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      - argocd-agent-principal-tls
      - argocd-agent-resource-proxy-tls
      - argocd-redis-proxy-tls
    verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: argocd-agent-principal-join
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: argocd-agent-principal-join
subjects:
  - kind: ServiceAccount
    name: argocd-agent-principal
    namespace: argocd
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: argocd-agent-principal-clusters
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: argocd-agent-principal-clusters
subjects:
  - kind: ServiceAccount
    name: argocd-agent-principal
    namespace: argocd

---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: argocd-agent-principal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: argocd-agent-principal
subjects:
  - kind: ServiceAccount
    name: argocd-agent-principal
    namespace: argocd
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: argocd-agent-principal-renewal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: argocd-agent-principal-renewal
subjects:
  - kind: ServiceAccount
    name: argocd-agent-principal
    namespace: argocd

---
# Agents connect to this Service.
apiVersion: v1
kind: Service
metadata:
  name: argocd-agent-principal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
spec:
  type: LoadBalancer
  selector:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
  ports:
    - {name: https, port: 443, targetPort: principal, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: argocd-agent-resource-proxy
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
spec:
  selector:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
  ports:
    - {name: resource-proxy, port: 9090, targetPort: resource-proxy, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: argocd-agent-redis-proxy
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
spec:
  selector:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
  ports:
    - {name: redis-proxy, port: 6379, targetPort: redis-proxy, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: argocd-agent-principal-metrics
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
spec:
  selector:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
  ports:
    - {name: metrics, port: 8000, targetPort: metrics, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: argocd-agent-principal-healthz
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
spec:
  selector:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
  ports:
    - {name: healthz, port: 8003, targetPort: healthz, protocol: TCP}

---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: argocd-agent-principal
  namespace: argocd
  labels:
    app.kubernetes.io/name: argocd-agent-principal
    app.kubernetes.io/part-of: argocd-agent
    app.kubernetes.io/component: principal
    app.kubernetes.io/version: 0.3.0
spec:
  replicas: 1
  strategy:
    # A single pod may replace one of argocd-agent, which must not run at the same time.
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: argocd-agent-principal
      app.kubernetes.io/part-of: argocd-agent
      app.kubernetes.io/component: principal
  template:
    metadata:
      labels:
        app.kubernetes.io/name: argocd-agent-principal
        app.kubernetes.io/part-of: argocd-agent
        app.kubernetes.io/component: principal
      annotations:
        # Restarts the pod when options change: they are read at start.
        checksum/params: 8eb5aa297fd1d682ab7970a60b9cc5ea48ccf543bf0c3d84f0c5f31cd1b8804d
    spec:
      serviceAccountName: argocd-agent-principal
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
        - name: argocd-agent-principal
          image: tiphys:0.3.0
          imagePullPolicy: IfNotPresent
          args: [principal]
          ports:
            - name: principal
              containerPort: 8443
            - name: resource-proxy
              containerPort: 9090
            - name: redis-proxy
              containerPort: 6379
            - name: metrics
              containerPort: 8000
            - name: healthz
              containerPort: 8003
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
              memory: 512Mi
            requests:
              cpu: 100m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: jwt-secret, mountPath: /app/config/jwt, readOnly: true}
            - {name: userpass-passwd, mountPath: /app/config/userpass, readOnly: true}
            - {name: redis-proxy-server-tls, mountPath: /app/config/redis-proxy-server-tls, readOnly: true}
            - {name: redis-tls-ca, mountPath: /app/config/redis-tls, readOnly: true}
          env:
            # Made from the options: make generate
            - name: REDIS_PASSWORD
              valueFrom:
                secretKeyRef: {name: argocd-redis, key: auth, optional: true}
            - name: TIPHYS_ARGOCD_REDIS_SERVER
              valueFrom:
                configMapKeyRef: {name: argocd-cmd-params-cm, key: redis.server, optional: true}
            - name: TIPHYS_ARGOCD_REPO_SERVER
              valueFrom:
                configMapKeyRef: {name: argocd-cmd-params-cm, key: repo.server, optional: true}
            - name: TIPHYS_CONFIG
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.config, optional: true}
            - name: ARGOCD_PRINCIPAL_LISTEN_HOST
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.listen.host, optional: true}
            - name: ARGOCD_PRINCIPAL_LISTEN_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.listen.port, optional: true}
            - name: ARGOCD_PRINCIPAL_METRICS_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.metrics.port, optional: true}
            - name: TIPHYS_PRINCIPAL_METRICS_LOGIN
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.metrics-login, optional: true}
            - name: ARGOCD_PRINCIPAL_HEALTH_CHECK_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.healthz.port, optional: true}
            - name: ARGOCD_PRINCIPAL_GRPC_MAX_MESSAGE_SIZE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.grpc-max-message-size, optional: true}
            - name: ARGOCD_PRINCIPAL_ENABLE_WEBSOCKET
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.websocket.enable, optional: true}
            - name: ARGOCD_PRINCIPAL_KEEP_ALIVE_MIN_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.keep-alive.min-interval, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.secret-name, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_SERVER_CERT_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.server.cert-path, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_SERVER_KEY_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.server.key-path, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_SERVER_ALLOW_GENERATE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.server.allow-generate, optional: true}
            - name: ARGOCD_PRINCIPAL_INSECURE_PLAINTEXT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.insecure-plaintext, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_SERVER_ROOT_CA_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.server.root-ca-secret-name, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_SERVER_ROOT_CA_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.server.root-ca-path, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_CLIENT_CERT_REQUIRE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.client-cert.require, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_CLIENT_CERT_MATCH_SUBJECT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.client-cert.match-subject, optional: true}
            - name: ARGOCD_PRINCIPAL_SPIRE_AGENT_SOCKET
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.spire.socket-path, optional: true}
            - name: ARGOCD_PRINCIPAL_SPIRE_AUTH_METHOD
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.spire.auth-method, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_MIN_VERSION
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.min-version, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_MAX_VERSION
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.max-version, optional: true}
            - name: ARGOCD_PRINCIPAL_TLS_CIPHERSUITES
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.tls.ciphersuites, optional: true}
            - name: ARGOCD_PRINCIPAL_AUTH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.auth, optional: true}
            - name: ARGOCD_PRINCIPAL_JWT_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.jwt.secret-name, optional: true}
            - name: ARGOCD_PRINCIPAL_JWT_KEY_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.jwt.key-path, optional: true}
            - name: ARGOCD_PRINCIPAL_JWT_ALLOW_GENERATE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.jwt.allow-generate, optional: true}
            - name: ARGOCD_PRINCIPAL_NAMESPACE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.namespace, optional: true}
            - name: ARGOCD_PRINCIPAL_ALLOWED_NAMESPACES
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.allowed-namespaces, optional: true}
            - name: ARGOCD_PRINCIPAL_DESTINATION_BASED_MAPPING
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.destination-based-mapping, optional: true}
            - name: TIPHYS_PRINCIPAL_IGNORE_DESTINATIONS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ignore-destinations, optional: true}
            - name: ARGOCD_PRINCIPAL_NAMESPACE_CREATE_ENABLE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.namespace-create.enable, optional: true}
            - name: ARGOCD_PRINCIPAL_NAMESPACE_CREATE_PATTERN
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.namespace-create.pattern, optional: true}
            - name: ARGOCD_PRINCIPAL_NAMESPACE_CREATE_LABELS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.namespace-create.labels, optional: true}
            - name: TIPHYS_PRINCIPAL_UNCHANGED_STATUS_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.unchanged-status-interval, optional: true}
            - name: TIPHYS_PRINCIPAL_RESYNC_INTERVAL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.resync-interval, optional: true}
            - name: TIPHYS_PRINCIPAL_DISCONNECT_GRACE_PERIOD
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.disconnect-grace-period, optional: true}
            - name: TIPHYS_PRINCIPAL_QUEUE_SYNCS_FOR
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.queue-syncs-for, optional: true}
            - name: TIPHYS_PRINCIPAL_SYNC_CONTROLLER_SETTINGS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.sync-controller-settings, optional: true}
            - name: TIPHYS_PRINCIPAL_SYNC_UNSCOPED_REPOSITORIES
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.sync-unscoped-repositories, optional: true}
            - name: TIPHYS_PRINCIPAL_ARGOCD_METRICS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.argocd-metrics, optional: true}
            - name: TIPHYS_PRINCIPAL_METRICS_APPLICATION_LABELS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.metrics-application-labels, optional: true}
            - name: TIPHYS_PRINCIPAL_METRICS_CLUSTER_LABELS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.metrics-cluster-labels, optional: true}
            - name: TIPHYS_PRINCIPAL_DELETION_LIMIT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.deletion-limit, optional: true}
            - name: ARGOCD_PRINCIPAL_LABEL_SELECTOR
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.label-selector, optional: true}
            - name: TIPHYS_PRINCIPAL_KUBERNETES_EVENTS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kubernetes-events, optional: true}
            - name: TIPHYS_PRINCIPAL_EMBEDDED
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.embedded, optional: true}
            - name: TIPHYS_PRINCIPAL_EMBEDDED_LISTEN_HOST
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.embedded-listen-host, optional: true}
            - name: TIPHYS_PRINCIPAL_EMBEDDED_LISTEN_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.embedded-listen-port, optional: true}
            - name: TIPHYS_PRINCIPAL_EMBEDDED_NAMES
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.embedded-names, optional: true}
            - name: ARGOCD_PRINCIPAL_ENABLE_RESOURCE_PROXY
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.resource-proxy.enable, optional: true}
            - name: TIPHYS_PRINCIPAL_RESOURCE_PROXY_LISTEN_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.resource-proxy-listen-port, optional: true}
            - name: ARGOCD_PRINCIPAL_RESOURCE_PROXY_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.resource-proxy.secret-name, optional: true}
            - name: ARGOCD_PRINCIPAL_RESOURCE_PROXY_TLS_CERT_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.resource-proxy.tls.cert-path, optional: true}
            - name: ARGOCD_PRINCIPAL_RESOURCE_PROXY_TLS_KEY_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.resource-proxy.tls.key-path, optional: true}
            - name: ARGOCD_PRINCIPAL_RESOURCE_PROXY_CA_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.resource-proxy.ca.secret-name, optional: true}
            - name: ARGOCD_PRINCIPAL_RESOURCE_PROXY_TLS_CA_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.resource-proxy.ca.path, optional: true}
            - name: TIPHYS_PRINCIPAL_RESOURCE_PROXY_OPERATORS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.resource-proxy-operators, optional: true}
            - name: TIPHYS_PRINCIPAL_ENABLE_JOIN
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.enable-join, optional: true}
            - name: TIPHYS_PRINCIPAL_AGENT_CERTIFICATE_LIFETIME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.agent-certificate-lifetime, optional: true}
            - name: ARGOCD_PRINCIPAL_RESOURCE_PROXY_ADDRESS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.resource-proxy-address, optional: true}
            - name: TIPHYS_PRINCIPAL_REQUIRE_REGISTRATION
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.require-registration, optional: true}
            - name: ARGOCD_PRINCIPAL_ENABLE_SELF_CLUSTER_REGISTRATION
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.enable-self-cluster-registration, optional: true}
            - name: ARGOCD_PRINCIPAL_SELF_REGISTRATION_CLIENT_CERT_SECRET
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.self-registration-client-cert-secret, optional: true}
            - name: ARGOCD_PRINCIPAL_SELF_REGISTRATION_SECRET_LABELS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.self-registration-secret-labels, optional: true}
            - name: TIPHYS_ARGOCD_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.argocd-name, optional: true}
            - name: ARGOCD_PRINCIPAL_REDIS_SERVER_ADDRESS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis.server.address, optional: true}
            - name: REDIS_CREDS_DIR_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis-creds-dir-path, optional: true}
            - name: ARGOCD_PRINCIPAL_REDIS_COMPRESSION_TYPE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis.compression.type, optional: true}
            - name: ARGOCD_PRINCIPAL_REDIS_TLS_ENABLED
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis.tls.enabled, optional: true}
            - name: ARGOCD_PRINCIPAL_REDIS_CA_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis.ca-path, optional: true}
            - name: ARGOCD_PRINCIPAL_REDIS_CA_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis.ca-secret-name, optional: true}
            - name: ARGOCD_PRINCIPAL_REDIS_TLS_INSECURE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis.tls.insecure, optional: true}
            - name: ARGOCD_PRINCIPAL_DISABLE_REDIS_PROXY
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.disable-redis-proxy, optional: true}
            - name: TIPHYS_PRINCIPAL_REDIS_PROXY_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis-proxy-port, optional: true}
            - name: ARGOCD_PRINCIPAL_REDIS_PROXY_SERVER_TLS_CERT_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis.proxy.server.tls.cert-path, optional: true}
            - name: ARGOCD_PRINCIPAL_REDIS_PROXY_SERVER_TLS_KEY_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis.proxy.server.tls.key-path, optional: true}
            - name: ARGOCD_PRINCIPAL_REDIS_PROXY_SERVER_TLS_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.redis.proxy.server.tls.secret-name, optional: true}
            - name: TIPHYS_PRINCIPAL_REPO_SERVER_AGENTS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.repo-server-agents, optional: true}
            - name: TIPHYS_PRINCIPAL_COMPARE_ROLLOUT_MANIFESTS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.compare-rollout-manifests, optional: true}
            - name: TIPHYS_PRINCIPAL_REPO_SERVER_ADDRESS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.repo-server-address, optional: true}
            - name: TIPHYS_PRINCIPAL_REPO_SERVER_PLAINTEXT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.repo-server-plaintext, optional: true}
            - name: TIPHYS_PRINCIPAL_REPO_SERVER_CA_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.repo-server-ca-path, optional: true}
            - name: TIPHYS_PRINCIPAL_REPO_SERVER_CLIENT_SECRET_NAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.repo-server-client-secret-name, optional: true}
            - name: TIPHYS_PRINCIPAL_WEB_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.web-port, optional: true}
            - name: TIPHYS_PRINCIPAL_WEB_HOST
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.web-host, optional: true}
            - name: TIPHYS_PRINCIPAL_WEB_AUTH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.web-auth, optional: true}
            - name: TIPHYS_PRINCIPAL_WEB_PASSWORDS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.web-passwords, optional: true}
            - name: TIPHYS_PRINCIPAL_WEB_ALLOWED_IPS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.web-allowed-ips, optional: true}
            - name: TIPHYS_PRINCIPAL_WEB_ARGOCD_URL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.web-argocd-url, optional: true}
            - name: TIPHYS_PRINCIPAL_RUNS_NAMESPACE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.runs-namespace, optional: true}
            - name: TIPHYS_PRINCIPAL_PEER_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.peer-port, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_ENABLED
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-enabled, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_PREFERRED_ROLE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-preferred-role, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_PEER_ADDRESS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-peer-address, optional: true}
            - name: TIPHYS_PRINCIPAL_HA_AUTO_PROMOTE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-auto-promote, optional: true}
            - name: TIPHYS_PRINCIPAL_CATALOG
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.catalog, optional: true}
            - name: TIPHYS_PRINCIPAL_MESSAGE_RULES
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.message-rules, optional: true}
            - name: TIPHYS_PRINCIPAL_KAFKA_BROKERS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kafka-brokers, optional: true}
            - name: TIPHYS_PRINCIPAL_KAFKA_TOPIC_PREFIX
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kafka-topic-prefix, optional: true}
            - name: TIPHYS_PRINCIPAL_KAFKA_VOTERS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kafka-voters, optional: true}
            - name: TIPHYS_PRINCIPAL_KAFKA_TLS_ENABLED
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kafka-tls-enabled, optional: true}
            - name: TIPHYS_PRINCIPAL_KAFKA_CA_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kafka-ca-path, optional: true}
            - name: TIPHYS_PRINCIPAL_KAFKA_CERT_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kafka-cert-path, optional: true}
            - name: TIPHYS_PRINCIPAL_KAFKA_KEY_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kafka-key-path, optional: true}
            - name: TIPHYS_PRINCIPAL_KAFKA_USERNAME
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kafka-username, optional: true}
            - name: TIPHYS_PRINCIPAL_KAFKA_PASSWORD_FILE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kafka-password-file, optional: true}
            - name: TIPHYS_PRINCIPAL_KAFKA_SASL_MECHANISM
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.kafka-sasl-mechanism, optional: true}
            - name: TIPHYS_BUS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.bus, optional: true}
            - name: TIPHYS_BUS_CA
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.bus-ca, optional: true}
            - name: TIPHYS_BUS_CREDENTIALS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.bus-credentials, optional: true}
            - name: TIPHYS_BUS_TLS_FIRST
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.bus-tls-first, optional: true}
            - name: TIPHYS_PRINCIPAL_THREADS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.threads, optional: true}
            - name: TIPHYS_PRINCIPAL_SHUTDOWN_DELAY
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.shutdown-delay, optional: true}
            - name: ARGOCD_PRINCIPAL_PPROF_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.pprof.port, optional: true}
            - name: ARGOCD_PRINCIPAL_OTLP_ADDRESS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.otlp-address, optional: true}
            - name: ARGOCD_PRINCIPAL_OTLP_INSECURE
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.otlp-insecure, optional: true}
            - name: TIPHYS_PRINCIPAL_OTLP_CA_PATH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.otlp-ca-path, optional: true}
            - name: ARGOCD_PRINCIPAL_LOG_LEVEL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.log.level, optional: true}
            - name: ARGOCD_PRINCIPAL_LOG_FORMAT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.log.format, optional: true}
            - name: ARGOCD_PRINCIPAL_FULL_DETAIL
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.full-detail, optional: true}
            - name: ARGOCD_PRINCIPAL_EVENT_PROCESSORS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.event-processors, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_FAILOVER_TIMEOUT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-failover-timeout, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_ADMIN_PORT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-admin-port, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_ADMIN_AUTH
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-admin-auth, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_ADMIN_TLS_CERT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-admin-tls-cert, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_ADMIN_TLS_KEY
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-admin-tls-key, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_ADMIN_CA
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-admin-ca, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_ALLOWED_REPLICATION_CLIENTS
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-allowed-replication-clients, optional: true}
            - name: ARGOCD_PRINCIPAL_HA_REPLICATION_INITIAL_ACK_TIMEOUT
              valueFrom:
                configMapKeyRef: {name: argocd-agent-params, key: principal.ha-replication-initial-ack-timeout, optional: true}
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
