# renders: args: [agent, --proxy-deny-secrets]
params: {agent.mode: managed, agent.server.address: a.example.com, agent.proxy-policy: all, agent.proxy-impersonate: true, agent.proxy-read-only: false}
resourceProxy: {role: read}
