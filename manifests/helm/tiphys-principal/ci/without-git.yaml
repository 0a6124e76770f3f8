# renders: {port: 8081, protocol: TCP}
params: {principal.repo-server-agents: "customer-*"}
