# /argocd/rendering
params: {agent.mode: managed, agent.server.address: principal.example.com}
argocd: {rendering: hub}
