# Two name servers and two masters with one slave each. A message is acknowledged when both the master and its slave
# have stored it, so no acknowledged message is lost if one machine fails.
# While a master is down, consumers read from its slave, and producers use the other master.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: 2m-2s-sync
  nameServer:
    replicas: 2
    storage: {size: 64Mi}
  broker:
    groups: 2
    replicasPerGroup: 2
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume; the default is 1 GiB
