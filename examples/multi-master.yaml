# Two name servers and two masters without slaves. While one master is down, producers use the other master.
# The messages on the failed master can be consumed again when it is back.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: multi-master
  nameServer:
    replicas: 2
    storage: {size: 64Mi}
  broker:
    groups: 2
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume; the default is 1 GiB
