# renders: agent.runner: "pod:argocd-runner/app.kubernetes.io/name=tiphys-runner"
# renders: helm.sh/resource-policy: keep
# renders: configMap: {name: tiphys-commands, optional: true}
# lacks: pods/exec
# lacks: {kind: ServiceAccount, name: tiphys-runner
# lacks: .yaml: |
params: {agent.mode: managed, agent.server.address: a.example.com}
runner: {enabled: true, image: "busybox:1.37"}
