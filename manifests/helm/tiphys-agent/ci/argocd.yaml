# renders: image: "quay.io/argoproj/argocd:v3.4.3"
# renders: image: "public.ecr.aws/docker/library/redis:
# renders: "repo.server": "argocd-repo-server:8081"
# renders: secretKeyRef: {name: argocd-redis, key: auth}
# lacks: argocd-agent-agent-argocd-redis
# lacks: kind: CustomResourceDefinition
# lacks: agent.repo-server-port:
# lacks: replicas: 0
# lacks: copy-plugin-server
# lacks: not-for-managed-agents
# lacks: of-an-operator
params: {agent.mode: managed, agent.server.address: principal.example.com, agent.repo-server-port: 9000}
argocd:
  install: auto
  image: quay.io/argoproj/argocd:v3.4.3
  rendering: cluster
  knownHosts: not-for-managed-agents
  tlsCerts: [{name: git.example.com, value: not-for-managed-agents}]
  name: of-an-operator
  redisSecret: {name: of-an-operator}
