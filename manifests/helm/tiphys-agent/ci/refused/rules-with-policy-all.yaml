# agent.proxy-policy-file needs agent.proxy-policy
params:
  agent.mode: managed
  agent.server.address: principal.example.com
  agent.proxy-policy: all
  agent.proxy-policy-file: /etc/rules/rules.yaml
