# renders: agent.bus: "tls://a.example.com:4333,tls://b.example.com"
# renders: agent.bus-credentials: "/app/config/bus-credentials/credentials"
# renders: {name: bus-credentials, mountPath: /app/config/bus-credentials, readOnly: true}
# renders: secret: {secretName: "nats", optional: true}
# renders: {port: 4333, protocol: TCP}
# renders: {port: 4222, protocol: TCP}
# lacks: /app/config/bus-ca
params:
  agent.mode: managed
  agent.server.address: principal.example.com
bus:
  url: tls://a.example.com:4333,tls://b.example.com
  credentialsSecret: nats
