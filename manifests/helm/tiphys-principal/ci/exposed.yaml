# renders: nginx.ingress.kubernetes.io/ssl-passthrough: "true"
# renders: port: {number: 8443}
# renders: apiVersion: gateway.networking.k8s.io/v1
# renders: - alert: TiphysCertificateExpires
# renders: runbook_url: https://wiki.example.com/runbooks#tiphyscertificateexpires
# renders: {{ $labels.agent_name }}
service: {type: ClusterIP, port: 8443}
ingress: {enabled: true, host: principal.example.com, className: nginx}
tlsRoute: {enabled: true, host: principal.example.com, parentRefs: [{name: gateway}]}
prometheusRule: {enabled: true, additionalLabels: {release: prometheus}, runbookUrl: "https://wiki.example.com/runbooks"}
