# principal.ha-peer-address
params: {principal.ha-peer-address: b.example.com}
