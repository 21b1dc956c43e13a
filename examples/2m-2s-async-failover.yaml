# Three name servers and two masters with one slave each. A message is acknowledged as soon as the master has stored it.
# If a master fails, the name servers promote its slave. The slave may be missing the most recent messages.
# To avoid losing these messages, use 2m-2s-sync-failover.yaml.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: 2m-2s-async
  nameServer:
    replicas: 3
    storage: {size: 64Mi}
  broker:
    groups: 2
    replicasPerGroup: 2
    failover: {}
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume; the default is 1 GiB
