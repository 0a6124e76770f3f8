# namespace: team-a
# renders: kind: DaemonSet
# renders: hostPort: 8500
# renders: - --anonymous
# lacks: resourceNames: [token]
# lacks: {maxSurge: 1, maxUnavailable: 0}
params: {agent.mode: managed, agent.server.address: a.example.com}
catalog: {enabled: true, datacenter: edge-1, kind: DaemonSet, anonymousHostPort: true}
