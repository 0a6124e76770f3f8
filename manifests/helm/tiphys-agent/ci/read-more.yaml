# renders: args: [agent, --proxy-deny-secrets, --proxy-read-only]
params: {agent.mode: managed, agent.server.address: a.example.com, agent.proxy-policy: all}
resourceProxy: {role: read, rules: [{apiGroups: ["*"], resources: ["*"], verbs: [list, watch]}]}
