# Two name servers, two masters with a slave each. A send is acknowledged when the master has the message; the slave copies it shortly after. While a
# master is down, consumers read from its slave, which may lack the last messages. In 2m-2s-sync.yaml sends wait for the slave.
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
