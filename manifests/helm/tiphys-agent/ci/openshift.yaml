# renders: runAsNonRoot: true
# renders: {port: 5353, protocol: UDP}
# renders: name: openshift-gitops-redis-initial-password, key: admin.password
# renders: agent.argocd-name: "openshift-gitops"
# renders: openshift-gitops-redis-ha-haproxy, argocd-redis-ha-haproxy
# lacks: : 999
argocd: {name: openshift-gitops, redisSecret: {name: openshift-gitops-redis-initial-password, key: admin.password}}
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
params: {agent.mode: managed, agent.server.address: "2001:db8::1"}
