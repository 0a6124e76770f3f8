# renders: agent.message-port: "8090"
# renders: agent.message-token-file: "/app/config/message-token/token"
# renders: agent.message-sink: "http://stock.warehouse.svc/events"
# renders: secret: {secretName: "messages", optional: true}
# renders: {name: messages, port: 80, targetPort: messages, protocol: TCP}
# renders: {port: messages, protocol: TCP}
# renders: # The sink of messages.
params:
  agent.mode: managed
  agent.server.address: principal.example.com
messages:
  tokenSecret: messages
  sink: http://stock.warehouse.svc/events
