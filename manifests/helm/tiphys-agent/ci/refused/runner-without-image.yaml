# runner.image is missing
params: {agent.mode: managed, agent.server.address: a.example.com}
runner: {enabled: true}
