# Brokers and Prometheus for `tiphys demo --distributed`; `make docker-up` starts them. They have no authentication and keep no
# data, so they listen on loopback only.
name: tiphys-demo

services:
  kafka:
    # The image's default is a single KRaft node that advertises localhost:9092 and creates topics on demand.
    image: apache/kafka:4.1.0
    ports: ["127.0.0.1:9092:9092"]
    healthcheck:
      test: [CMD, /opt/kafka/bin/kafka-broker-api-versions.sh, --bootstrap-server, "localhost:9092"]
      interval: 5s
      timeout: 20s
      retries: 24

  redis:
    image: redis:8.2-alpine
    command: [redis-server, --save, ""]
    ports: ["127.0.0.1:6379:6379"]
    healthcheck:
      test: [CMD, redis-cli, ping]
      interval: 2s
      retries: 15

  nats:
    image: nats:2.12-alpine
    ports: ["127.0.0.1:4222:4222"]

  prometheus:
    image: prom/prometheus:v3.5.0
    # The demo's targets are addresses on the host's loopback.
    network_mode: host
    command:
      - --config.file=/etc/prometheus/prometheus.yaml
      - --storage.tsdb.path=/prometheus
      - --web.listen-address=127.0.0.1:9090
    volumes:
      - ./compose/prometheus.yaml:/etc/prometheus/prometheus.yaml:ro
      - ./observability/prometheus-rules.yaml:/etc/prometheus/rules.yaml:ro
      - ../logs:/etc/prometheus/logs:ro
