# Tests of the alert rules, for `promtool test rules`. Each shows when an alert begins, and a case that is harmless.
rule_files: [../../charts/rocketcluster-operator/files/monitoring/*.yaml]
evaluation_interval: 1m

tests:
- name: a broker that does not answer
  interval: 1m
  input_series:
  - {series: 'up{job="rocketmq-broker", pod="demo-broker-0-0"}', values: '1 0 0 0 0'}
  - {series: 'up{job="rocketmq-namesrv", pod="demo-namesrv-0"}', values: '1 0 1 0 1'}
  - {series: 'up{job="another", pod="shop"}', values: '0x4'}
  alert_rule_test:
  - {eval_time: 2m, alertname: RocketMQDown}
  - eval_time: 4m
    alertname: RocketMQDown
    exp_alerts:
    - exp_labels: {severity: critical, job: rocketmq-broker, pod: demo-broker-0-0}
      exp_annotations:
        summary: demo-broker-0-0 does not answer
        description: Prometheus has not reached this rocketmq-broker for two minutes.
        runbook: docs/monitoring.md#rocketmqdown

- name: a group without a master is reported once, though each name server knows it
  interval: 1m
  input_series:
  - {series: 'rocketmq_namesrv_groups_without_master{namespace="shop", cluster="demo", pod="demo-namesrv-0"}', values: '0 1 1 1 1'}
  - {series: 'rocketmq_namesrv_groups_without_master{namespace="shop", cluster="demo", pod="demo-namesrv-1"}', values: '0 1 1 1 1'}
  alert_rule_test:
  - {eval_time: 2m, alertname: RocketMQNoMaster}
  - eval_time: 4m
    alertname: RocketMQNoMaster
    exp_alerts:
    - exp_labels: {severity: critical, namespace: shop, cluster: demo}
      exp_annotations:
        summary: 1 broker groups of demo have no master
        description: Nobody can send messages to them. Consumers may still read from slaves.
        runbook: docs/monitoring.md#rocketmqnomaster

- name: a group for which the controller finds no master, and one that has a normal election
  interval: 1m
  input_series:
  - {series: 'rocketmq_controller_group_without_master{namespace="shop", cluster="demo", pod="demo-namesrv-0", broker_name="broker-0"}', values: '0 1 1 1'}
  - {series: 'rocketmq_controller_group_without_master{namespace="shop", cluster="demo", pod="demo-namesrv-0", broker_name="broker-1"}', values: '0 1 0 1'}
  alert_rule_test:
  - {eval_time: 1m, alertname: RocketMQCannotElectMaster}
  - eval_time: 3m
    alertname: RocketMQCannotElectMaster
    exp_alerts:
    - exp_labels: {severity: critical, namespace: shop, cluster: demo, broker_name: broker-0}
      exp_annotations:
        summary: No master can be elected for demo/broker-0
        description: The controller has lost the master, and cannot promote a running member. Sends to this group may fail.
        runbook: docs/monitoring.md#rocketmqcannotelectmaster

- name: a controller without a leader, and one of which a single name server is cut off
  interval: 1m
  input_series:
  - {series: 'rocketmq_controller_has_leader{namespace="shop", cluster="demo", pod="demo-namesrv-0"}', values: '1 0 0 0 0'}
  - {series: 'rocketmq_controller_has_leader{namespace="shop", cluster="other", pod="other-namesrv-0"}', values: '0x4'}
  - {series: 'rocketmq_controller_has_leader{namespace="shop", cluster="other", pod="other-namesrv-1"}', values: '1x4'}
  alert_rule_test:
  - {eval_time: 2m, alertname: RocketMQControllerNoLeader}
  - eval_time: 4m
    alertname: RocketMQControllerNoLeader
    exp_alerts:
    - exp_labels: {severity: critical, namespace: shop, cluster: demo}
      exp_annotations:
        summary: The name servers of demo have no leader
        description: Masters go on, but no slave is promoted, and a lost slave stops the sends of its group.
        runbook: docs/monitoring.md#rocketmqcontrollernoleader

- name: a disk that fills up
  interval: 1m
  input_series:
  - {series: 'rocketmq_store_disk_ratio{cluster="demo", node_id="broker-0"}', values: '0.75 0.82x14 0.91x10'}
  - {series: 'rocketmq_store_disk_ratio{cluster="demo", node_id="broker-1"}', values: '0.79x30'}
  - {series: 'rocketmq_store_writable{cluster="demo", node_id="broker-0"}', values: '1x14 0x11'}
  alert_rule_test:
  - {eval_time: 10m, alertname: RocketMQDiskNearlyFull}
  - eval_time: 12m
    alertname: RocketMQDiskNearlyFull
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, node_id: broker-0}
      exp_annotations:
        summary: The disk of demo/broker-0 is 82% full
        description: At 85 %, the broker deletes messages before their time is over. At 90 %, it refuses new ones.
        runbook: docs/monitoring.md#rocketmqdisknearlyfull
  - {eval_time: 14m, alertname: RocketMQRefusesMessages}
  - eval_time: 17m
    alertname: RocketMQRefusesMessages
    exp_alerts:
    - exp_labels: {severity: critical, cluster: demo, node_id: broker-0}
      exp_annotations:
        summary: demo/broker-0 stores no messages
        description: Its disk is full or failed. Sends to this broker fail.
        runbook: docs/monitoring.md#rocketmqrefusesmessages

- name: a corrupted range that awaits repair, and one that is repaired quickly
  interval: 1m
  input_series:
  - {series: 'rocketmq_store_ranges_awaiting_repair{pod="demo-broker-0-0"}', values: '0 1 1 1 0'}
  - {series: 'rocketmq_store_ranges_awaiting_repair{pod="demo-broker-1-0"}', values: '0 0 1 0 0'}
  alert_rule_test:
  - {eval_time: 1m, alertname: RocketMQCommitLogCorrupted}
  - eval_time: 2m
    alertname: RocketMQCommitLogCorrupted
    exp_alerts:
    - exp_labels: {severity: critical, pod: demo-broker-0-0}
      exp_annotations:
        summary: demo-broker-0-0 is waiting to repair its commit log
        description: Consumers of the corrupted messages wait. A member that may have an intact copy is probably unreachable.
        runbook: docs/monitoring.md#rocketmqcommitlogcorrupted
  - {eval_time: 4m, alertname: RocketMQCommitLogCorrupted}

- name: a loss before the first scrape is reported until the broker restarts
  interval: 1m
  input_series:
  - {series: 'rocketmq_store_lost_ranges_total{pod="demo-broker-0-0"}', values: '1x60 0'}
  - {series: 'rocketmq_store_lost_ranges_total{pod="demo-broker-1-0"}', values: '0x61'}
  alert_rule_test:
  - eval_time: 60m
    alertname: RocketMQMessagesLost
    exp_alerts:
    - exp_labels: {severity: warning, pod: demo-broker-0-0}
      exp_annotations:
        summary: demo-broker-0-0 has given up corrupted messages
        description: No intact copy was available, so consumers skip these messages. This alert lasts until the broker restarts.
        runbook: docs/monitoring.md#rocketmqmessageslost
  - {eval_time: 61m, alertname: RocketMQMessagesLost}

- name: a repaired file is named until its server restarts
  interval: 1m
  input_series:
  - {series: 'rocketmq_store_repaired_file{pod="demo-broker-0-0",file="/data/index"}', values: '1x60 stale'}
  - {series: 'rocketmq_controller_repaired_file{pod="demo-namesrv-0",file="/data/log"}', values: '1x60 stale'}
  alert_rule_test:
  - eval_time: 60m
    alertname: RocketMQFileRepaired
    exp_alerts:
    - exp_labels: {severity: warning, pod: demo-broker-0-0, file: /data/index}
      exp_annotations:
        summary: demo-broker-0-0 has repaired corrupted data in /data/index
        description: The disk may be failing. This alert lasts until the server restarts.
        runbook: docs/monitoring.md#rocketmqfilerepaired
    - exp_labels: {severity: warning, pod: demo-namesrv-0, file: /data/log}
      exp_annotations:
        summary: demo-namesrv-0 has repaired corrupted data in /data/log
        description: The disk may be failing. This alert lasts until the server restarts.
        runbook: docs/monitoring.md#rocketmqfilerepaired
  - {eval_time: 61m, alertname: RocketMQFileRepaired}

- name: a broker that one of two name servers does not know
  interval: 1m
  input_series:
  - {series: 'rocketmq_broker_registered_name_servers{cluster="demo", node_id="broker-0"}', values: '2 1x9'}
  - {series: 'rocketmq_broker_known_name_servers{cluster="demo", node_id="broker-0"}', values: '2x10'}
  alert_rule_test:
  - {eval_time: 5m, alertname: RocketMQNotRegistered}
  - eval_time: 7m
    alertname: RocketMQNotRegistered
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, node_id: broker-0}
      exp_annotations:
        summary: demo/broker-0 is not registered with all name servers
        description: Only 1 name servers know it. Clients that ask another one do not find this broker.
        runbook: docs/monitoring.md#rocketmqnotregistered

- name: a synchronous master without its slave, and a short failure in another group
  interval: 1m
  input_series:
  - {series: 'rocketmq_broker_in_sync_replicas{cluster="demo", node_id="broker-0"}', values: '2 1x9'}
  - {series: 'rocketmq_broker_required_replicas{cluster="demo", node_id="broker-0"}', values: '2x10'}
  - {series: 'rocketmq_broker_put_failed_total{cluster="demo", node_id="broker-0", status="SLAVE_NOT_AVAILABLE"}', values: '0+60x10'}
  - {series: 'rocketmq_broker_put_failed_total{cluster="demo", node_id="broker-0", status="OTHER"}', values: '0+60x10'}
  - {series: 'rocketmq_broker_put_failed_total{cluster="demo", node_id="broker-1", status="SYSTEM_ERROR"}', values: '0 3x9'}
  alert_rule_test:
  - {eval_time: 1m, alertname: RocketMQTooFewReplicas}
  - eval_time: 3m
    alertname: RocketMQTooFewReplicas
    exp_alerts:
    - exp_labels: {severity: critical, cluster: demo, node_id: broker-0}
      exp_annotations:
        summary: demo/broker-0 has too few replicas in sync
        description: Sends to this group are not acknowledged.
        runbook: docs/monitoring.md#rocketmqtoofewreplicas
  - {eval_time: 5m, alertname: RocketMQSendsFail}
  - eval_time: 7m
    alertname: RocketMQSendsFail
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, node_id: broker-0, status: SLAVE_NOT_AVAILABLE}
      exp_annotations:
        summary: demo/broker-0 answers sends with SLAVE_NOT_AVAILABLE
        description: Producers retry these messages, or report errors.
        runbook: docs/monitoring.md#rocketmqsendsfail

- name: a group that has left, and one that restarts
  interval: 1m
  input_series:
  - {series: 'rocketmq_namesrv_group_missing{cluster="demo", broker_name="broker-0"}', values: '1x5'}
  - {series: 'rocketmq_namesrv_group_missing{cluster="demo", broker_name="broker-1"}', values: '1 stale'}
  alert_rule_test:
  - {eval_time: 1m, alertname: RocketMQBrokerGroupMissing}
  - eval_time: 3m
    alertname: RocketMQBrokerGroupMissing
    exp_alerts:
    - exp_labels: {severity: critical, cluster: demo, broker_name: broker-0}
      exp_annotations:
        summary: No broker of demo/broker-0 is registered
        description: Its messages cannot be consumed, and topics that only it has take no sends.
        runbook: docs/monitoring.md#rocketmqbrokergroupmissing

- name: backups that keep failing, and one that fails once
  interval: 1m
  input_series:
  - {series: 'rocketmq_backup_last_attempt_failed{pod="demo-broker-0-0"}', values: '0 1x14'}
  - {series: 'rocketmq_backup_last_attempt_failed{pod="demo-broker-0-1"}', values: '0 1 0x13'}
  alert_rule_test:
  - {eval_time: 9m, alertname: RocketMQBackupAttemptsFail}
  - eval_time: 12m
    alertname: RocketMQBackupAttemptsFail
    exp_alerts:
    - exp_labels: {severity: warning, pod: demo-broker-0-0}
      exp_annotations:
        summary: The backups of demo-broker-0-0 fail
        description: Every attempt has failed for ten minutes.
        runbook: docs/monitoring.md#rocketmqbackupattemptsfail

- name: copies that are missing or far behind, in both kinds of groups
  interval: 1m
  input_series:
  - {series: 'rocketmq_ha_connected{cluster="demo", node_id="broker-0", instance="10.0.0.7:10913"}', values: '1 0x14'}
  - {series: 'rocketmq_broker_in_sync_replicas{cluster="demo", node_id="broker-1"}', values: '2 2 1 2x12'}
  - {series: 'rocketmq_broker_expected_replicas{cluster="demo", node_id="broker-1"}', values: '2x15'}
  - {series: 'rocketmq_broker_in_sync_replicas{cluster="demo", node_id="broker-2"}', values: '3 2x14'}
  - {series: 'rocketmq_broker_expected_replicas{cluster="demo", node_id="broker-2"}', values: '3x15'}
  - {series: 'rocketmq_dledger_member_lag_bytes{cluster="demo", node_id="broker-2", member="n2"}', values: '0 536870912x14'}
  - {series: 'rocketmq_ha_slave_lag_bytes{cluster="demo", node_id="broker-1", slave="10.0.0.8"}', values: '0 1048576x14'}
  alert_rule_test:
  - {eval_time: 5m, alertname: RocketMQReplicaNotInSync}
  - eval_time: 7m
    alertname: RocketMQReplicaNotInSync
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, node_id: broker-0, instance: "10.0.0.7:10913"}
      exp_annotations:
        summary: The group demo/broker-0 has fewer copies than it should
        description: A replica does not follow its master. If the master is lost now, messages may be lost or sends refused.
        runbook: docs/monitoring.md#rocketmqreplicanotinsync
    - exp_labels: {severity: warning, cluster: demo, node_id: broker-2}
      exp_annotations:
        summary: The group demo/broker-2 has fewer copies than it should
        description: A replica does not follow its master. If the master is lost now, messages may be lost or sends refused.
        runbook: docs/monitoring.md#rocketmqreplicanotinsync
  - eval_time: 12m
    alertname: RocketMQReplicaBehind
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, node_id: broker-2, member: n2}
      exp_annotations:
        summary: A copy of demo/broker-2 is 512MiB behind
        description: n2 does not catch up with its master.
        runbook: docs/monitoring.md#rocketmqreplicabehind

- name: consumers that are behind, and a backlog that only grows in one of two groups
  interval: 1m
  input_series:
  - {series: 'rocketmq_consumer_lag_latency_milliseconds{cluster="demo", consumer_group="billing", topic="orders", is_system="false", node_id="broker-0"}', values: '0+60000x80'}
  - {series: 'rocketmq_consumer_lag_latency_milliseconds{cluster="demo", consumer_group="billing", topic="orders", is_system="false", node_id="broker-1"}', values: '0x80'}
  - {series: 'rocketmq_consumer_lag_messages{cluster="demo", consumer_group="billing", topic="orders", is_system="false"}', values: '10001+100x80'}
  - {series: 'rocketmq_consumer_lag_messages{cluster="demo", consumer_group="reports", topic="orders", is_system="false"}', values: '90000-100x80'}
  alert_rule_test:
  - {eval_time: 19m, alertname: RocketMQConsumerBehind}
  - eval_time: 21m
    alertname: RocketMQConsumerBehind
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, consumer_group: billing, topic: orders}
      exp_annotations:
        summary: billing is behind in orders
        description: Its oldest message has been waiting for more than 15 minutes.
        runbook: docs/monitoring.md#rocketmqconsumerbehind
  - eval_time: 40m
    alertname: RocketMQBacklogGrows
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, consumer_group: billing, topic: orders}
      exp_annotations:
        summary: The backlog of billing in orders grows
        description: 14k messages are waiting, and more arrive than are consumed.
        runbook: docs/monitoring.md#rocketmqbackloggrows

- name: the first dead letter of a group
  interval: 1m
  input_series:
  - {series: 'rocketmq_send_to_dlq_messages_total{cluster="demo", consumer_group="billing"}', values: '0x10 1x30'}
  - {series: 'rocketmq_send_to_dlq_messages_total{cluster="demo", consumer_group="reports"}', values: '7x40'}
  alert_rule_test:
  - {eval_time: 9m, alertname: RocketMQDeadLetters}
  - eval_time: 12m
    alertname: RocketMQDeadLetters
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, consumer_group: billing}
      exp_annotations:
        summary: billing has new dead letters
        description: Its consumers failed too often to handle some messages. Nobody gets these messages again.
        runbook: docs/monitoring.md#rocketmqdeadletters
  - {eval_time: 35m, alertname: RocketMQDeadLetters}

- name: delayed messages that are not delivered in time
  interval: 1m
  input_series:
  - {series: 'rocketmq_broker_delivery_late_seconds{cluster="demo", node_id="broker-0"}', values: '0 90x9'}
  - {series: 'rocketmq_broker_delivery_late_seconds{cluster="demo", node_id="broker-1"}', values: '2x10'}
  alert_rule_test:
  - eval_time: 7m
    alertname: RocketMQDelayedMessagesLate
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, node_id: broker-0}
      exp_annotations:
        summary: demo/broker-0 delivers delayed messages late
        description: The first one should have been delivered 1m 30s ago. Retries wait as well.
        runbook: docs/monitoring.md#rocketmqdelayedmessageslate

- name: certificates; the time of the test begins at 0
  interval: 1m
  input_series:
  - {series: 'rocketmq_certificate_expiry_timestamp_seconds{pod="demo-broker-0-0"}', values: '86400x20'}
  - {series: 'rocketmq_namesrv_certificate_expiry_timestamp_seconds{pod="demo-namesrv-0"}', values: '8640000x20'}
  alert_rule_test:
  - eval_time: 20m
    alertname: RocketMQCertificateExpires
    exp_alerts:
    - exp_labels: {severity: warning, pod: demo-broker-0-0}
      exp_annotations:
        summary: The certificate of demo-broker-0-0 expires soon
        description: In 23h 40m 0s, clients with TLS can no longer connect.
        runbook: docs/monitoring.md#rocketmqcertificateexpires

- name: clients that are refused
  interval: 1m
  input_series:
  - {series: 'rocketmq_broker_requests_refused_total{cluster="demo", node_id="broker-0", reason="signature"}', values: '0+10x20'}
  - {series: 'rocketmq_broker_requests_refused_total{cluster="demo", node_id="broker-0", reason="permission"}', values: '0x10 1x10'}
  - {series: 'rocketmq_tls_refused_total{cluster="demo", node_id="broker-1"}', values: '0+10x20'}
  alert_rule_test:
  - eval_time: 20m
    alertname: RocketMQRequestsRefused
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, node_id: broker-0, reason: signature}
      exp_annotations:
        summary: demo/broker-0 refuses clients (signature)
        description: Some 100 requests or connections were refused in ten minutes.
        runbook: docs/monitoring.md#rocketmqrequestsrefused
    - exp_labels: {severity: warning, cluster: demo, node_id: broker-1}
      exp_annotations:
        summary: demo/broker-1 refuses clients (tls)
        description: Some 100 requests or connections were refused in ten minutes.
        runbook: docs/monitoring.md#rocketmqrequestsrefused

- name: quotas that are reached all the time, rarely and once
  interval: 1m
  input_series:
  - {series: 'rocketmq_quota_delay_seconds_total{cluster="demo", scope="user", name="billing", quota="bytesInPerSecond"}', values: '0+30x25'}
  - {series: 'rocketmq_quota_delay_seconds_total{cluster="demo", scope="user", name="shop", quota="bytesInPerSecond"}', values: '0+1x25'}
  - {series: 'rocketmq_quota_refused_requests_total{cluster="demo", scope="topic", name="orders", quota="connections"}', values: '0+2x25'}
  - {series: 'rocketmq_quota_refused_requests_total{cluster="demo", scope="topic", name="mails", quota="connections"}', values: '0 9x24'}
  alert_rule_test:
  - eval_time: 20m
    alertname: RocketMQQuotaReached
    exp_alerts:
    - exp_labels: {severity: warning, cluster: demo, scope: user, name: billing, quota: bytesInPerSecond}
      exp_annotations:
        summary: The user billing in demo is at its quota of bytesInPerSecond
        description: Its clients have been slowed down or refused for 15 minutes.
        runbook: docs/monitoring.md#rocketmqquotareached
    - exp_labels: {severity: warning, cluster: demo, scope: topic, name: orders, quota: connections}
      exp_annotations:
        summary: The topic orders in demo is at its quota of connections
        description: Its clients have been slowed down or refused for 15 minutes.
        runbook: docs/monitoring.md#rocketmqquotareached

- name: metrics that are left out
  interval: 1m
  input_series:
  - {series: 'rocketmq_broker_series_left_out{cluster="demo", node_id="broker-0", kind="topics"}', values: '12x20'}
  - {series: 'rocketmq_broker_series_left_out{cluster="demo", node_id="broker-0", kind="groups"}', values: '0x20'}
  alert_rule_test:
  - eval_time: 16m
    alertname: RocketMQMetricsIncomplete
    exp_alerts:
    - exp_labels: {severity: info, cluster: demo, node_id: broker-0, kind: topics}
      exp_annotations:
        summary: demo/broker-0 does not report all topics
        description: Other alerts cannot see the 12 that are missing.
        runbook: docs/monitoring.md#rocketmqmetricsincomplete

- name: no operator leads, although a replica runs
  interval: 1m
  input_series:
  - {series: 'rocketcluster_operator_leader{pod="operator-1"}', values: '1 1 0x10'}
  alert_rule_test:
  - {eval_time: 4m, alertname: RocketClusterOperatorDown}
  - eval_time: 8m
    alertname: RocketClusterOperatorDown
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations:
        summary: No operator leads
        description: Brokers and name servers go on, but nobody carries out changes or repairs clusters.
        runbook: docs/monitoring.md#rocketclusteroperatordown

- name: what the operator says about clusters and itself
  interval: 1m
  input_series:
  - {series: 'rocketcluster_operator_leader{pod="operator-1"}', values: '1x40'}
  - {series: 'rocketcluster_operator_reconcile_failures_total{reason="Kubernetes"}', values: '0+1x40'}
  - {series: 'rocketcluster_operator_cluster_condition{cluster_namespace="shop", cluster="demo", condition="Ready"}', values: '0x40'}
  - {series: 'rocketcluster_operator_cluster_condition{cluster_namespace="shop", cluster="demo", condition="Degraded"}', values: '1x40'}
  - {series: 'rocketcluster_operator_cluster_condition{cluster_namespace="shop", cluster="demo", condition="Available"}', values: '0x40'}
  - {series: 'rocketcluster_operator_cluster_condition{cluster_namespace="shop", cluster="rolling", condition="Ready"}', values: '0x40'}
  - {series: 'rocketcluster_operator_cluster_condition{cluster_namespace="shop", cluster="rolling", condition="Available"}', values: '1x40'}
  - {series: 'rocketcluster_operator_cluster_condition{cluster_namespace="shop", cluster="hibernated", condition="Ready"}', values: '1x40'}
  - {series: 'rocketcluster_operator_cluster_condition{cluster_namespace="shop", cluster="hibernated", condition="Available"}', values: '0x40'}
  - {series: 'rocketcluster_operator_cluster_condition{cluster_namespace="shop", cluster="good", condition="Ready"}', values: '1x40'}
  - {series: 'rocketcluster_operator_cluster_condition{cluster_namespace="shop", cluster="good", condition="Degraded"}', values: '0x40'}
  alert_rule_test:
  - {eval_time: 40m, alertname: RocketClusterOperatorDown}
  - eval_time: 40m
    alertname: RocketClusterOperatorFails
    exp_alerts:
    - exp_labels: {severity: warning, reason: Kubernetes}
      exp_annotations:
        summary: The operator fails again and again (Kubernetes)
        description: Some clusters are not kept as requested.
        runbook: docs/monitoring.md#rocketclusteroperatorfails
  - eval_time: 11m
    alertname: RocketClusterUnavailable
    exp_alerts:
    - exp_labels: {severity: critical, cluster_namespace: shop, cluster: demo, condition: Available}
      exp_annotations:
        summary: The RocketCluster shop/demo is not available
        description: Clients cannot send messages.
        runbook: docs/monitoring.md#rocketclusterunavailable
  - eval_time: 11m
    alertname: RocketClusterDegraded
    exp_alerts:
    - exp_labels: {severity: warning, cluster_namespace: shop, cluster: demo, condition: Degraded}
      exp_annotations:
        summary: The RocketCluster shop/demo needs you
        description: The operator waits for something that it cannot solve itself.
        runbook: docs/monitoring.md#rocketclusterdegraded

- name: a restore drill that fails for a while, and one that never ends
  interval: 1m
  input_series:
  - {series: 'rocketmq_backup_drill_failed{pod="demo-broker-0-0"}', values: '0x5 1x10 0x70'}
  - {series: 'rocketmq_backup_drill_last_success_timestamp_seconds{pod="demo-broker-1-0"}', values: '0x85'}
  - {series: 'rocketmq_backup_drill_interval_seconds{pod="demo-broker-1-0"}', values: '300x85'}
  alert_rule_test:
  - {eval_time: 4m, alertname: RocketMQRestoreDrillFails}
  - eval_time: 12m
    alertname: RocketMQRestoreDrillFails
    exp_alerts:
    - exp_labels: {severity: warning, pod: demo-broker-0-0}
      exp_annotations:
        summary: The restore drill of demo-broker-0-0 fails
        description: Its backup may be unusable.
        runbook: docs/monitoring.md#rocketmqrestoredrillfails
  - {eval_time: 65m, alertname: RocketMQRestoreDrillFails}
  - eval_time: 80m
    alertname: RocketMQRestoreDrillFails
    exp_alerts:
    - exp_labels: {severity: warning, pod: demo-broker-1-0}
      exp_annotations:
        summary: The restore drill of demo-broker-1-0 fails
        description: Its backup may be unusable.
        runbook: docs/monitoring.md#rocketmqrestoredrillfails

- name: backups that stopped, and one that is made only once an hour
  interval: 1m
  input_series:
  - {series: 'rocketmq_backup_last_success_timestamp_seconds{pod="demo-broker-0-0"}', values: '0 60 120 120x30'}
  - {series: 'rocketmq_backup_interval_seconds{pod="demo-broker-0-0"}', values: '30x33'}
  - {series: 'rocketmq_backup_last_success_timestamp_seconds{pod="demo-broker-1-0"}', values: '0x33'}
  - {series: 'rocketmq_backup_interval_seconds{pod="demo-broker-1-0"}', values: '3600x33'}
  alert_rule_test:
  - {eval_time: 12m, alertname: RocketMQBackupsFail}
  - eval_time: 15m
    alertname: RocketMQBackupsFail
    exp_alerts:
    - exp_labels: {severity: warning, pod: demo-broker-0-0}
      exp_annotations:
        summary: demo-broker-0-0 is not backed up
        description: A restore would lack all messages since the last backup.
        runbook: docs/monitoring.md#rocketmqbackupsfail
