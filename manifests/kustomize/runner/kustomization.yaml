# Apply it apart from the agent, whose overlay would move it into Argo CD's namespace. The agent needs components/agent-runner.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [install.yaml]
