# agent.server.address
params: {agent.mode: managed, agent.server.address: "a.example.com:8443"}
