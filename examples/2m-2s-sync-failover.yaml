# Three name servers and one master with two slaves. A message is acknowledged when every broker that could be promoted
# to master has stored it.
# If the master fails, the name servers promote a slave, and no acknowledged message is lost.
# Because the group has three brokers, it still accepts messages while one broker is down.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: 2m-2s-sync
  nameServer:
    replicas: 3
    storage: {size: 64Mi}
  broker:
    groups: 1
    replicasPerGroup: 3
    failover:
      dataDurability: Required            # a master without a slave rejects messages; with Preferred, it stores a single copy
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume; the default is 1 GiB
