# could read Argo CD's Secrets
params: {agent.mode: managed, agent.server.address: a.example.com}
runner: {enabled: true, image: tools, namespace: argocd, sessions: true}
