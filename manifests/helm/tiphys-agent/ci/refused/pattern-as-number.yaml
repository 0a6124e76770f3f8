# /runner/commands/a/args/pattern
params: {agent.mode: managed, agent.server.address: a.example.com}
runner: {enabled: true, image: tools, commands: {a: {argv: [echo], args: {pattern: 1.10}}}}
