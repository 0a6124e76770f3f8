# With the permissions that a standby needs.
rollouts: {enabled: true}
params: {principal.ha-enabled: true}
