params: {agent.mode: managed, agent.server.address: principal.example.com}
resourceProxy: {role: read}
