# renders: type: Recreate
# renders: name: argocd-agent-params, key: agent.creds
# lacks: minReadySeconds
params: {agent.mode: managed, agent.server.address: principal.example.com}
updateStrategy: {type: Recreate}
