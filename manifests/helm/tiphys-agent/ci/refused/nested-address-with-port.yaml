# /params/agent/server/address
params: {agent: {mode: managed, server: {address: "principal.example.com:443"}}}
