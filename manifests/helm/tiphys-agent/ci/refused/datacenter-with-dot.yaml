# /catalog/datacenter
params: {agent.mode: managed, agent.server.address: a.example.com}
catalog: {enabled: true, datacenter: edge.eu}
