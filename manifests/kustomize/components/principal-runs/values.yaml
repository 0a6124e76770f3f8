runs: {enabled: true, createNamespace: false}
