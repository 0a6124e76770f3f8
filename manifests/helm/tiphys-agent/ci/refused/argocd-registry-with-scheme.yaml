# /argocd/registry
params: {agent.mode: managed, agent.server.address: principal.example.com}
argocd: {registry: "https://mirror.example.com"}
