# renders: principal.web-port: "8004"
# renders: namespace: argocd-runs
# renders: helm.sh/resource-policy: keep
# lacks: targetPort: web
runs: {enabled: true}
