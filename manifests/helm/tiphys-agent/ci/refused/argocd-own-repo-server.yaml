# the chart sets repo.server itself
params: {agent.mode: managed, agent.server.address: principal.example.com}
argocd: {install: true, image: argocd, params: [{name: repo.server, value: other}]}
