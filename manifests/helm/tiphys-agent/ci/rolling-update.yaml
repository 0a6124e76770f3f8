# renders: rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
# renders: minReadySeconds: 60
# renders: name: TIPHYS_AGENT_POD_NAME
# renders: resources: [pods]
# renders: sync-options: Prune=false
# lacks: name: argocd-agent-params, key
params: {agent.mode: managed, agent.server.address: principal.example.com, agent.controller-timeout: 0}
