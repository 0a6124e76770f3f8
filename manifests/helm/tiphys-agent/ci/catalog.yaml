# renders: agent.catalog: "true"
# renders: name: argocd-agent-agent-keys
# renders: - --datacenter=edge-1
# renders: - --anonymous
# lacks: hostPort
# lacks: kind: Namespace
params: {agent.mode: managed, agent.server.address: a.example.com}
catalog: {enabled: true, datacenter: edge-1}
