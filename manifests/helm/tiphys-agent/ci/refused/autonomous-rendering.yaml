# needs agent.mode: managed
params: {agent.mode: autonomous, agent.server.address: a.example.com}
argocd: {rendering: control-plane}
