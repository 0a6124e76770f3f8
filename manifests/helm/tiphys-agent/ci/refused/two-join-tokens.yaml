# join.token and join.existingSecret are both set
params: {agent.mode: managed, agent.server.address: a.example.com}
join: {token: tiphys1.edge-1.secret, existingSecret: from-vault}
