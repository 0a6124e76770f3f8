# renders: principal.bus-ca: "/app/config/bus-ca/ca.crt"
# renders: principal.kafka-key-path: "/app/config/kafka-client/tls.key"
# renders: principal.kafka-password-file: "/app/config/kafka-password/password"
# renders: principal.kafka-voters: "qa"
# renders: {name: kafka-ca, mountPath: /app/config/kafka-ca, readOnly: true}
# renders: {port: 4222, protocol: TCP}
# renders: {port: 9093, protocol: TCP}
# renders: {port: 9094, protocol: TCP}
# lacks: key: principal.kafka-password,
params:
  principal.kafka-voters: qa
bus:
  url: tls://nats.example.com
  credentialsSecret: nats
  caSecret: nats
kafka:
  brokers: kafka-0:9093, kafka-1:9094
  caSecret: kafka-cluster-ca-cert
  clientSecret: kafka-client
  username: tiphys
  passwordSecret: tiphys
