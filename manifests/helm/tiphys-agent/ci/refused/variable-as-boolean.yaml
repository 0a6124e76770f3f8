# /runner/commands/a/env/ANSWER
params: {agent.mode: managed, agent.server.address: a.example.com}
runner: {enabled: true, image: tools, commands: {a: {argv: [env], env: {ANSWER: yes}}}}
