# renders: name: argocd-agent-agent-repo-server
# renders: containerPort: 8081
params: {agent.mode: managed, agent.server.address: principal.example.com, agent.repo-server-port: 8081}
