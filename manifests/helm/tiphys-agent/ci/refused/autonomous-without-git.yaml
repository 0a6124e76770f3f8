# agent.repo-server-port needs agent.mode: managed
params: {agent.mode: autonomous, agent.server.address: a.example.com, agent.repo-server-port: 8081}
