# Alert rules for brokers and name servers. Each has a section in docs/monitoring.md, which says what to do.
# tests/alerts has a test for each. With prometheusRule.enabled, the chart makes a PrometheusRule of this file and operator-alerts.yaml.
groups:
- name: rocketmq-brokers
  rules:
  - alert: RocketMQDown
    expr: up{job=~"rocketmq-(broker|namesrv)"} == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ or $labels.pod $labels.instance }} does not answer"
      description: "Prometheus has not reached this {{ $labels.job }} for two minutes."
      runbook: docs/monitoring.md#rocketmqdown
  - alert: RocketMQNoMaster
    expr: max by (namespace, cluster) (rocketmq_namesrv_groups_without_master) > 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} broker groups of {{ $labels.cluster }} have no master"
      description: "Nobody can send messages to them. Consumers may still read from slaves."
      runbook: docs/monitoring.md#rocketmqnomaster
  - alert: RocketMQBrokerGroupMissing
    expr: max by (namespace, cluster, broker_name) (rocketmq_namesrv_group_missing) > 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "No broker of {{ $labels.cluster }}/{{ $labels.broker_name }} is registered"
      description: "Its messages cannot be consumed, and topics that only it has take no sends."
      runbook: docs/monitoring.md#rocketmqbrokergroupmissing
  - alert: RocketMQTooFewReplicas
    expr: rocketmq_broker_in_sync_replicas < rocketmq_broker_required_replicas
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.cluster }}/{{ $labels.node_id }} has too few replicas in sync"
      description: "Sends to this group are not acknowledged."
      runbook: docs/monitoring.md#rocketmqtoofewreplicas
  - alert: RocketMQSendsFail
    expr: sum by (namespace, cluster, node_id, status) (increase(rocketmq_broker_put_failed_total{status!="OTHER"}[2m])) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}/{{ $labels.node_id }} answers sends with {{ $labels.status }}"
      description: "Producers retry these messages, or report errors."
      runbook: docs/monitoring.md#rocketmqsendsfail
  - alert: RocketMQCannotElectMaster
    expr: max by (namespace, cluster, broker_name) (rocketmq_controller_group_without_master) > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "No master can be elected for {{ $labels.cluster }}/{{ $labels.broker_name }}"
      description: "The controller has lost the master, and cannot promote a running member. Sends to this group may fail."
      runbook: docs/monitoring.md#rocketmqcannotelectmaster
  - alert: RocketMQControllerNoLeader
    expr: max by (namespace, cluster) (rocketmq_controller_has_leader) == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "The name servers of {{ $labels.cluster }} have no leader"
      description: "Masters go on, but no slave is promoted, and a lost slave stops the sends of its group."
      runbook: docs/monitoring.md#rocketmqcontrollernoleader
  - alert: RocketMQRefusesMessages
    expr: rocketmq_store_writable == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.cluster }}/{{ $labels.node_id }} stores no messages"
      description: "Its disk is full or failed. Sends to this broker fail."
      runbook: docs/monitoring.md#rocketmqrefusesmessages
  - alert: RocketMQDiskNearlyFull
    expr: rocketmq_store_disk_ratio > 0.8
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The disk of {{ $labels.cluster }}/{{ $labels.node_id }} is {{ $value | humanizePercentage }} full"
      description: "At 85 %, the broker deletes messages before their time is over. At 90 %, it refuses new ones."
      runbook: docs/monitoring.md#rocketmqdisknearlyfull
  - alert: RocketMQCommitLogCorrupted
    expr: rocketmq_store_ranges_awaiting_repair > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ or $labels.pod $labels.instance }} is waiting to repair its commit log"
      description: "Consumers of the corrupted messages wait. A member that may have an intact copy is probably unreachable."
      runbook: docs/monitoring.md#rocketmqcommitlogcorrupted
  - alert: RocketMQMessagesLost
    # increase() would miss a loss that happens before the first scrape.
    expr: rocketmq_store_lost_ranges_total > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ or $labels.pod $labels.instance }} has given up corrupted messages"
      description: "No intact copy was available, so consumers skip these messages. This alert lasts until the broker restarts."
      runbook: docs/monitoring.md#rocketmqmessageslost
  - alert: RocketMQFileRepaired
    expr: rocketmq_store_repaired_file > 0 or rocketmq_controller_repaired_file > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ or $labels.pod $labels.instance }} has repaired corrupted data in {{ $labels.file }}"
      description: "The disk may be failing. This alert lasts until the server restarts."
      runbook: docs/monitoring.md#rocketmqfilerepaired
  - alert: RocketMQNotRegistered
    expr: rocketmq_broker_registered_name_servers < rocketmq_broker_known_name_servers
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}/{{ $labels.node_id }} is not registered with all name servers"
      description: "Only {{ $value }} name servers know it. Clients that ask another one do not find this broker."
      runbook: docs/monitoring.md#rocketmqnotregistered
  - alert: RocketMQReplicaNotInSync
    expr: rocketmq_broker_in_sync_replicas < rocketmq_broker_expected_replicas or rocketmq_ha_connected == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The group {{ $labels.cluster }}/{{ $labels.node_id }} has fewer copies than it should"
      description: "A replica does not follow its master. If the master is lost now, messages may be lost or sends refused."
      runbook: docs/monitoring.md#rocketmqreplicanotinsync
  - alert: RocketMQReplicaBehind
    expr: rocketmq_ha_slave_lag_bytes > 268435456 or rocketmq_dledger_member_lag_bytes > 268435456
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "A copy of {{ $labels.cluster }}/{{ $labels.node_id }} is {{ $value | humanize1024 }}B behind"
      description: "{{ or $labels.slave $labels.member }} does not catch up with its master."
      runbook: docs/monitoring.md#rocketmqreplicabehind
- name: rocketmq-messages
  rules:
  - alert: RocketMQConsumerBehind
    expr: max by (namespace, cluster, consumer_group, topic) (rocketmq_consumer_lag_latency_milliseconds{is_system="false"}) > 900000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.consumer_group }} is behind in {{ $labels.topic }}"
      description: "Its oldest message has been waiting for more than 15 minutes."
      runbook: docs/monitoring.md#rocketmqconsumerbehind
  - alert: RocketMQBacklogGrows
    expr: |
      sum by (namespace, cluster, consumer_group, topic) (rocketmq_consumer_lag_messages{is_system="false"}) > 10000
      and sum by (namespace, cluster, consumer_group, topic) (deriv(rocketmq_consumer_lag_messages{is_system="false"}[30m])) > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "The backlog of {{ $labels.consumer_group }} in {{ $labels.topic }} grows"
      description: "{{ $value | humanize }} messages are waiting, and more arrive than are consumed."
      runbook: docs/monitoring.md#rocketmqbackloggrows
  - alert: RocketMQDeadLetters
    expr: sum by (namespace, cluster, consumer_group) (increase(rocketmq_send_to_dlq_messages_total[15m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.consumer_group }} has new dead letters"
      description: "Its consumers failed too often to handle some messages. Nobody gets these messages again."
      runbook: docs/monitoring.md#rocketmqdeadletters
  - alert: RocketMQDelayedMessagesLate
    expr: rocketmq_broker_delivery_late_seconds > 60
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}/{{ $labels.node_id }} delivers delayed messages late"
      description: "The first one should have been delivered {{ $value | humanizeDuration }} ago. Retries wait as well."
      runbook: docs/monitoring.md#rocketmqdelayedmessageslate
  - alert: RocketMQQuotaReached
    expr: |
      sum by (namespace, cluster, scope, name, quota) (rate(rocketmq_quota_refused_requests_total[5m])) > 0
      or sum by (namespace, cluster, scope, name, quota) (rate(rocketmq_quota_delay_seconds_total[5m])) > 0.1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The {{ $labels.scope }} {{ $labels.name }} in {{ $labels.cluster }} is at its quota of {{ $labels.quota }}"
      description: "Its clients have been slowed down or refused for 15 minutes."
      runbook: docs/monitoring.md#rocketmqquotareached
  - alert: RocketMQBackupsFail
    expr: time() - rocketmq_backup_last_success_timestamp_seconds > 2 * rocketmq_backup_interval_seconds + 600
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ or $labels.pod $labels.instance }} is not backed up"
      description: "A restore would lack all messages since the last backup."
      runbook: docs/monitoring.md#rocketmqbackupsfail
  - alert: RocketMQBackupAttemptsFail
    expr: rocketmq_backup_last_attempt_failed == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The backups of {{ or $labels.pod $labels.instance }} fail"
      description: "Every attempt has failed for ten minutes."
      runbook: docs/monitoring.md#rocketmqbackupattemptsfail
  - alert: RocketMQRestoreDrillFails
    expr: |
      rocketmq_backup_drill_failed == 1
      or time() - rocketmq_backup_drill_last_success_timestamp_seconds > 2 * rocketmq_backup_drill_interval_seconds + 3600
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The restore drill of {{ or $labels.pod $labels.instance }} fails"
      description: "Its backup may be unusable."
      runbook: docs/monitoring.md#rocketmqrestoredrillfails
- name: rocketmq-security
  rules:
  - alert: RocketMQCertificateExpires
    expr: (rocketmq_certificate_expiry_timestamp_seconds or rocketmq_namesrv_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The certificate of {{ or $labels.pod $labels.instance }} expires soon"
      description: "In {{ $value | humanizeDuration }}, clients with TLS can no longer connect."
      runbook: docs/monitoring.md#rocketmqcertificateexpires
  - alert: RocketMQRequestsRefused
    expr: |
      sum by (namespace, cluster, node_id, reason) (increase(rocketmq_broker_requests_refused_total[10m])) > 10
      or sum by (namespace, cluster, node_id) (increase(rocketmq_tls_refused_total[10m])) > 10
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.cluster }}/{{ $labels.node_id }} refuses clients ({{ or $labels.reason \"tls\" }})"
      description: "Some {{ $value | humanize }} requests or connections were refused in ten minutes."
      runbook: docs/monitoring.md#rocketmqrequestsrefused
  - alert: RocketMQMetricsIncomplete
    expr: max by (namespace, cluster, node_id, kind) (rocketmq_broker_series_left_out) > 0
    for: 15m
    labels: {severity: info}
    annotations:
      summary: "{{ $labels.cluster }}/{{ $labels.node_id }} does not report all {{ $labels.kind }}"
      description: "Other alerts cannot see the {{ $value }} that are missing."
      runbook: docs/monitoring.md#rocketmqmetricsincomplete
