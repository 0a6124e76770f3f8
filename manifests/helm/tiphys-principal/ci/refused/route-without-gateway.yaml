# tlsRoute.parentRefs is missing
tlsRoute: {enabled: true, host: principal.example.com}
