# could read Argo CD's Secrets
params: {agent.mode: managed, agent.server.address: a.example.com, agent.namespace: gitops}
runner: {enabled: true, image: tools, namespace: gitops, sessions: true}
