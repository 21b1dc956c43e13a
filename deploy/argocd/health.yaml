# Tells Argo CD how to read the status of all five kinds:
#   kubectl -n argocd patch configmap argocd-cm --patch-file deploy/argocd/health.yaml
data:
  resource.customizations.health.rocketcluster.io_RocketCluster: |
    local status = obj.status or {}
    local conditions = {}
    for _, condition in ipairs(status.conditions or {}) do
      conditions[condition.type] = condition
    end
    local function is_true(name)
      return conditions[name] ~= nil and conditions[name].status == "True"
    end
    local function says(health, name)
      return {status = health, message = conditions[name].message}
    end
    if status.observedGeneration ~= obj.metadata.generation then
      return {status = "Progressing", message = "the operator has not looked at the last change yet"}
    end
    if obj.spec.paused or obj.spec.hibernated then
      return {status = "Suspended", message = "the cluster is paused or hibernated"}
    end
    if is_true("Stalled") then
      return says("Degraded", "Stalled")
    end
    if is_true("Degraded") and not is_true("Ready") then
      return says("Degraded", "Degraded")
    end
    if is_true("Reconciling") then
      return says("Progressing", "Reconciling")
    end
    if conditions.Ready == nil then
      return {status = "Progressing", message = "the cluster is starting"}
    end
    return says(is_true("Ready") and "Healthy" or "Progressing", "Ready")
  resource.customizations.health.rocketcluster.io_RocketTopic: &by-conditions |
    local status = obj.status or {}
    if status.observedGeneration ~= obj.metadata.generation then
      return {status = "Progressing", message = "the operator has not looked at the last change yet"}
    end
    local health = {status = "Progressing", message = "it is not ready yet"}
    for _, condition in ipairs(status.conditions or {}) do
      if condition.type == "Stalled" and condition.status == "True" then
        return {status = "Degraded", message = condition.message}
      end
      if condition.type == "Ready" then
        health = {status = condition.status == "True" and "Healthy" or "Progressing", message = condition.message}
      end
    end
    return health
  resource.customizations.health.rocketcluster.io_RocketConsumerGroup: *by-conditions
  resource.customizations.health.rocketcluster.io_RocketUser: *by-conditions
  resource.customizations.health.rocketcluster.io_RocketBackup: *by-conditions
