# renders: - "--server=principal.example.com:443"
# renders: - "--bus-credentials=/app/config/bus-credentials/credentials"
# renders: - "--bus-tls-first=true"
# renders: resourceNames: [argocd-agent-ca]
# renders: name: argocd-agent-agent-argocd-redis
# lacks: tiphys1.edge-1
params: {agent.mode: autonomous, agent.server.address: principal.example.com, agent.bus-tls-first: true}
join: {token: tiphys1.edge-1.secret}
bus: {url: "tls://nats.example.com", credentialsSecret: nats}
networkPolicy: {argocdRedis: true}
