# ingress.host is missing
ingress: {enabled: true}
