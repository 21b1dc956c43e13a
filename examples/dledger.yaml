# Two name servers and one group of three brokers that elect their master. A message is acknowledged when two of the
# brokers have stored it.
# If the master fails, the other two brokers quickly elect a new master, and no acknowledged message is lost.
# If only one broker is left, the group does not accept messages.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: dledger
  nameServer:
    replicas: 2
    storage: {size: 64Mi}
  broker:
    groups: 1
    replicasPerGroup: 3
    storage: {size: 1Gi}
    # pod: {antiAffinity: Required}     # always use separate nodes; the default does so only if there are enough nodes
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume; the default is 1 GiB
