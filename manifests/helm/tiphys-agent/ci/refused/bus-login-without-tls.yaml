# bus.credentialsSecret needs TLS
params:
  agent.mode: managed
  agent.server.address: principal.example.com
bus:
  url: nats://nats.example.com
  credentialsSecret: nats
