# agent.server.address
params: {agent.mode: managed, agent.server.address: "https://a.example.com"}
