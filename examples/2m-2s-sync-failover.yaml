# Three name servers and a master with two slaves. A send is acknowledged when every broker that could be promoted has the message.
# If the master fails, the name servers promote a slave, and no acknowledged message is lost. With three brokers, the group takes sends while one is away.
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
      dataDurability: Required            # a master without a slave refuses sends; with Preferred it takes them, with a single copy
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume; the default is 1 GiB
