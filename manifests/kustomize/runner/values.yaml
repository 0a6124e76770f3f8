params: {agent.mode: managed, agent.server.address: principal.example.com}
runner: {enabled: true, image: "busybox:1.37", createNamespace: false}
