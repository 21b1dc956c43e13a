# Two name servers and two masters with one slave each. A message is acknowledged as soon as the master has stored it,
# and the slave replicates it shortly afterwards.
# While a master is down, consumers read from its slave, which may be missing the most recent messages.
# To acknowledge messages only after they are replicated, use 2m-2s-sync.yaml.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: 2m-2s-async
  nameServer:
    replicas: 2
    storage: {size: 64Mi}
  broker:
    groups: 2
    replicasPerGroup: 2
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume; the default is 1 GiB
