# Tells Argo CD how to read the status of all five kinds (docs/status.md):
#   kubectl -n argocd patch configmap argocd-cm --patch-file deploy/argocd/health.yaml
data:
  resource.customizations.health.rocketcluster.io_RocketCluster: &by-conditions |
    local status = obj.status or {}
    local conditions = {}
    for _, condition in ipairs(status.conditions or {}) do
      conditions[condition.type] = condition
    end
    if status.observedGeneration ~= obj.metadata.generation or conditions.Ready == nil then
      return {status = "Progressing", message = "the operator has not looked at the last change yet"}
    end
    for _, rule in ipairs({{"Stalled", "Degraded"}, {"Ready", "Healthy"}, {"Degraded", "Degraded"}}) do
      local condition = conditions[rule[1]]
      if condition ~= nil and condition.status == "True" then
        local is_suspended = condition.reason == "Paused" or condition.reason == "Hibernated"
        return {status = is_suspended and "Suspended" or rule[2], message = condition.message}
      end
    end
    return {status = "Progressing", message = conditions.Ready.message}
  resource.customizations.health.rocketcluster.io_RocketTopic: *by-conditions
  resource.customizations.health.rocketcluster.io_RocketConsumerGroup: *by-conditions
  resource.customizations.health.rocketcluster.io_RocketUser: *by-conditions
  resource.customizations.health.rocketcluster.io_RocketBackup: *by-conditions
