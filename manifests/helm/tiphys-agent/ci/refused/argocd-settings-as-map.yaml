# /argocd/cm
params: {agent.mode: managed, agent.server.address: principal.example.com}
argocd: {cm: {installationID: a}}
