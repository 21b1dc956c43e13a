# A starting point for production. Read docs/limitations.md, and size the cluster by testing with your own workload.
# Requires three nodes, the Helm chart value clusters.security=true, and the bucket and Secret described in backup.yaml.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: production
spec:
  mode: dledger
  security:
    authentication: {}
    tls: {}
  networkPolicy:
    clients:
    - podSelector: {}         # all pods in this namespace
    - namespaceSelector: {matchLabels: {rocketmq-client: "true"}}
  updates:
    maintenanceWindows:
    - {days: [Sat, Sun], start: "02:00", duration: 4h, timeZone: UTC}
  console: {}
  nameServer:
    replicas: 3
    storage: {size: 1Gi}
    pod: {antiAffinity: Required}
  broker:
    groups: 2                 # during a failover, producers use the other group
    replicasPerGroup: 3
    storage: {size: 100Gi}
    pod: {antiAffinity: Required}
    resources:
      requests: {cpu: 500m, memory: 2Gi}
      limits: {memory: 4Gi}
    config:
      flushDiskType: SYNC_FLUSH       # acknowledged messages survive power cuts
      autoCreateTopicEnable: false    # declare topics, as in topics.yaml
    backup:
      to: s3://your-bucket/rocketmq
      keep: 7d
      secretRef: {name: backup-s3}
