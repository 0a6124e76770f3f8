# bus.url has credentials
params:
  agent.mode: managed
  agent.server.address: principal.example.com
bus:
  url: tls://user:password@nats.example.com
