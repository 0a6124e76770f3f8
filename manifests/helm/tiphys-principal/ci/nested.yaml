# renders: containerPort: 9443
# renders: principal.allowed-namespaces: "edge-*"
params: {principal: {listen: {port: 9443}, allowed-namespaces: "edge-*"}}
