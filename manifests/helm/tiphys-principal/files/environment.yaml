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