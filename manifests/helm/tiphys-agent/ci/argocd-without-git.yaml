# renders: "repo.server": "argocd-agent-agent-repo-server:8081"
# renders: agent.repo-server-port: "8081"
# renders: replicas: 0
params: {agent.mode: managed, agent.server.address: principal.example.com}
argocd: {install: true, image: "quay.io/argoproj/argocd:v3.4.3", rendering: control-plane}
