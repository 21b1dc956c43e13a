# One name server, one broker. The same file works with `kubectl apply -f` and `rocketctl up -f`.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: single-master
  nameServer:
    storage: {size: 64Mi}
  broker:
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume; the default is 1 GiB
