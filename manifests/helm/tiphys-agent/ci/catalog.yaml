# renders: agent.catalog: "true"
# renders: name: argocd-agent-agent-keys
# renders: - --datacenter=edge-1
# renders: - --token-secret=token
# renders: resourceNames: [token]
# renders: TIPHYS_CATALOG_MEMORY_LIMIT
# lacks: --anonymous
# lacks: hostPort
# lacks: kind: Namespace
params: {agent.mode: managed, agent.server.address: a.example.com}
catalog: {enabled: true, datacenter: edge-1}
