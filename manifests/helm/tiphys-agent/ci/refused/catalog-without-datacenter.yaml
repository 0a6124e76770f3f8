# catalog.datacenter is missing
params: {agent.mode: managed, agent.server.address: a.example.com}
catalog: {enabled: true}
