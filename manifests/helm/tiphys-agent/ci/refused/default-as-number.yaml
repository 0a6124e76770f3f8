# /runner/commands/a/parameters/mode/default
params: {agent.mode: managed, agent.server.address: a.example.com}
runner: {enabled: true, image: tools, commands: {a: {argv: [chmod, "{mode}", /x], parameters: {mode: {default: 0644}}}}}
