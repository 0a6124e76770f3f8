# principal.ha-auto-promote needs a single principal
replicas: 2
params:
  principal.ha-enabled: true
  principal.ha-preferred-role: replica
  principal.ha-peer-address: principal.region-a.example.com:9443
  principal.ha-auto-promote: 60
