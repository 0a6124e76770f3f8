# runs.enabled needs the web port
runs: {enabled: true}
params: {principal.web-port: 0}
