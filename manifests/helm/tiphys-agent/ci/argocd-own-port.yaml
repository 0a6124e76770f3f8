# renders: "repo.server": "local-repo-server:9000"
# renders: replicas: 0
# renders: image: "mirror.example.com/library/redis:8"
# renders: image: "mirror.example.com/team/argocd:v3.4.3"
# lacks: : 999
fullnameOverride: local
params: {agent.mode: managed, agent.server.address: principal.example.com, agent.repo-server-port: 9000}
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
argocd: {install: true, image: "team/argocd:v3.4.3", redis: {image: "redis:8"}, registry: mirror.example.com}
