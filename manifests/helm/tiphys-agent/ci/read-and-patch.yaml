# renders: args: [agent, --proxy-deny-secrets, '--proxy-write-rules={"rules":[{"apiGroups":["argoproj.io"],"names":["web"],"resources":["rollouts"],"verbs":["get","patch"]}]}']
params: {agent.mode: managed, agent.server.address: a.example.com, agent.proxy-policy: all}
resourceProxy:
  role: read
  rules:
    - {apiGroups: [""], resources: [nodes], verbs: [list]}
    - {apiGroups: [argoproj.io], resources: [rollouts], resourceNames: [web], verbs: [get, patch]}
