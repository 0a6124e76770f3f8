# could change Argo CD's config maps
runs: {enabled: true}
params: {principal.runs-namespace: argocd}
