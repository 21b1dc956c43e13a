# Two name servers and one group of three brokers that elect their master. A send is acknowledged when two of them have the message.
# If one broker fails, the other two elect a new master within a short time, and no acknowledged message is lost. With only one broker left, the group accepts no messages.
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
    # pod: {antiAffinity: Required}     # never two members on one node; by default only if there are enough nodes
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume; the default is 1 GiB
