# Alert rules for the operator, see alerts.yaml.
groups:
- name: rocketcluster-operator
  rules:
  - alert: RocketClusterOperatorDown
    expr: absent(rocketcluster_operator_leader == 1)
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "No operator leads"
      description: "Brokers and name servers go on, but nobody carries out changes or repairs clusters."
      runbook: docs/monitoring.md#rocketclusteroperatordown
  - alert: RocketClusterOperatorFails
    expr: sum by (reason) (increase(rocketcluster_operator_reconcile_failures_total[15m])) > 5
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The operator fails again and again ({{ $labels.reason }})"
      description: "Some clusters are not kept as requested."
      runbook: docs/monitoring.md#rocketclusteroperatorfails
  # A cluster that is ready and not available is hibernated, or follows the masters of another one.
  - alert: RocketClusterUnavailable
    expr: >-
      rocketcluster_operator_cluster_condition{condition="Available"} == 0
      unless ignoring (condition) rocketcluster_operator_cluster_condition{condition="Ready"} == 1
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: "The RocketCluster {{ $labels.cluster_namespace }}/{{ $labels.cluster }} is not available"
      description: "Clients cannot send messages."
      runbook: docs/monitoring.md#rocketclusterunavailable
  - alert: RocketClusterDegraded
    expr: rocketcluster_operator_cluster_condition{condition="Degraded"} == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The RocketCluster {{ $labels.cluster_namespace }}/{{ $labels.cluster }} needs you"
      description: "The operator waits for something that it cannot solve itself."
      runbook: docs/monitoring.md#rocketclusterdegraded
