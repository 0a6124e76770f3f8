# /runner/commands/uptime/argv
params: {agent.mode: managed, agent.server.address: a.example.com}
runner: {enabled: true, image: tools, commands: {uptime: {argv: uptime -p}}}
