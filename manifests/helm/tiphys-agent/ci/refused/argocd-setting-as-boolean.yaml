# /argocd/cm/0/value
params: {agent.mode: managed, agent.server.address: principal.example.com}
argocd: {cm: [{name: helm.enable, value: true}]}
