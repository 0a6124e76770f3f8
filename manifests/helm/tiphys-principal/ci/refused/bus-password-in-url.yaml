# bus.url has credentials
bus:
  url: tls://user:password@nats.example.com
