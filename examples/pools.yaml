# Pools of broker groups, each with its own resources and storage (see docs/scaling.md).
# `kubectl scale rocketcluster/demo --replicas=2` changes the number of broker groups in the pool `large`.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: multi-master
  nameServer:
    storage: {size: 64Mi}
  broker:
    groups: 1                   # applies to the one pool that does not set `groups`
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume
    pools:
      - {name: small, groups: 1}          # broker-0
      - name: large                       # broker-10
        firstGroup: 10
        storage: {size: 2Gi}              # a pool can also set its own storageClassName
        resources:
          requests: {cpu: 200m, memory: 256Mi}
          limits: {memory: 2Gi}
