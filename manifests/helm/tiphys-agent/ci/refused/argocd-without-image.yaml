# argocd.image is missing
params: {agent.mode: managed, agent.server.address: principal.example.com}
argocd: {install: true}
