# renders: runAsNonRoot: true
# renders: {port: 5353, protocol: UDP}
# lacks: : 999
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
params: {agent.mode: managed, agent.server.address: "2001:db8::1"}
