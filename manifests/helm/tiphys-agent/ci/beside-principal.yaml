fullnameOverride: local
params: {agent.mode: managed, agent.server.address: argocd-agent-principal}
