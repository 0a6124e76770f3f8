# renders: agent.server.port: "8443"
# renders: agent.grpc-max-message-size: "209715200"
# renders: agent.kubernetes-events: "false"
# renders: agent.log.level: "debug"
# renders: verbs: [get, list, watch, create, update, delete]
params:
  agent.log.level: debug
  agent:
    mode: managed
    server: {address: principal.example.com, port: 8443}
    grpc-max-message-size: 209715200
    kubernetes-events: false
