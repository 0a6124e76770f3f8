# /runner/commands/a/session/services/db/argv/1
params: {agent.mode: managed, agent.server.address: a.example.com}
runner: {enabled: true, image: tools, commands: {a: {session: {services: {db: {port: 5432, argv: [db, 1.10]}}}}}}
