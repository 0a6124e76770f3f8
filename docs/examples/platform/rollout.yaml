# Gates each edit of the ApplicationSet, see docs/src/upgrade-agents.md.
apiVersion: tiphys.io/v1alpha1
kind: ProgressiveRollout
metadata: {name: platform, namespace: argocd}
spec:
  applications: {matchLabels: {rollout: platform}}
  waves:
    - {name: canary, agents: {matchLabels: {ring: canary}}, quorum: 100}
    - {name: quarter, percent: 25, quorum: 80}
    - {name: rest, quorum: 80}
  # Keep this at a minute or more. A cluster that was offline during its upgrade is Degraded for a moment when it returns, and
  # would vote no.
  soak: 10m
  # This catches an agent that keeps crashing after it has connected, which Kubernetes takes for progress.
  healthTimeout: 15m
  maxParallel: 20%
  onReject: rollback
