# renders: args: [agent, --proxy-deny-secrets, --proxy-read-only]
# renders: name: argocd-agent-agent-resource-proxy-view
# lacks: deletecollection
params: {agent.mode: managed, agent.server.address: a.example.com, agent.proxy-policy: all}
resourceProxy: {role: read}
