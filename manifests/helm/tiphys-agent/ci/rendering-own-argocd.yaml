# renders: name: argocd-agent-agent-repo-server
# lacks: tiphys.io/argocd
params: {agent.mode: managed, agent.server.address: principal.example.com}
argocd: {rendering: control-plane}
