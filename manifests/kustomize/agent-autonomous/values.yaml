params: {agent.mode: autonomous, agent.server.address: principal.example.com}
# Overlays patch the ConfigMap by its name, so two pods cannot have one each.
updateStrategy: {type: Recreate}
# manifests/network has this policy.
networkPolicy: {argocdRedis: false}
