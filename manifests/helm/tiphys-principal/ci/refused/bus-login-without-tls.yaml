# bus.credentialsSecret needs TLS
bus:
  url: nats://nats.example.com
  credentialsSecret: nats
