# renders: secretKeyRef: {name: "from-vault", key: token, optional: true}
# renders: - {name: TIPHYS_JOIN_NAME, value: "store-7"}
# renders: - {name: TIPHYS_JOIN_CA_DATA, value: "first\nsecond\n"}
# renders: resourceNames: [argocd-agent-ca]
# lacks: kind: Secret
params: {agent.mode: autonomous, agent.server.address: principal.example.com}
join: {existingSecret: from-vault, name: store-7, ca: "first\nsecond\n"}
