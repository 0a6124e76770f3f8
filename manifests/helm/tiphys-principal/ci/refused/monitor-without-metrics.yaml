# needs metrics
params: {principal.metrics.port: 0}
serviceMonitor: {enabled: true}
