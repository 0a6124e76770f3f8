# The health of a ProgressiveRollout, which docs/src/rollouts-reference.md explains. Add it to the ConfigMap that you have.
apiVersion: v1
kind: ConfigMap
metadata:
  name: argocd-cm
data:
  resource.customizations.health.tiphys.io_ProgressiveRollout: |
    local health = {status = "Progressing", message = "the principal has not seen this spec yet"}
    if obj.status == nil or obj.status.observedGeneration ~= obj.metadata.generation then
      return health
    end
    for _, condition in ipairs(obj.status.conditions) do
      local bad = condition.type == "Degraded" and "True" or "False"
      if condition.status == bad then
        return {status = "Degraded", message = condition.message}
      elseif condition.type == "Accepted" then
        health = {status = "Healthy", message = condition.message}
      end
    end
    return health
