# renders: "--dns=principal.example.com"
# renders: replicas: 2
# renders: tiphys.io/external-port: "443"
# renders: - host: "principal.example.com"
# lacks: kind: Secret
host: principal.example.com
service: {type: ClusterIP, port: 8443}
ingress: {enabled: true}
