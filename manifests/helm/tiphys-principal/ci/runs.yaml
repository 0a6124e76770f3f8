# renders: principal.web-port: "8004"
# renders: namespace: argocd-runs
# renders: helm.sh/resource-policy: keep
# renders: containerPort: 8004
# lacks: targetPort: web
runs: {enabled: true}
