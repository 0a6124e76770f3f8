# runner.enabled sets agent.runner
params: {agent.mode: managed, agent.server.address: a.example.com, agent.runner: "pod:a/b=c"}
runner: {enabled: true, image: tools}
