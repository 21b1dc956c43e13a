apiVersion: apps.kubeblocks.io/v1
kind: Cluster
metadata:
  name: shop
  namespace: queues
  annotations:
    kubeblocks.io/extra-env: '{"ENABLE_ACL": "true"}'
spec:
  clusterDef: rocketmq
  topology: master-slave
  componentSpecs:
    - {name: namesrv, replicas: 3}
    - {name: exporter, replicas: 1}
    - {name: dashboard, replicas: 1}
  shardings:
    - name: broker
      shards: 2
      template:
        name: rocketmq-broker
        replicas: 2
        resources: {requests: {memory: 2Gi}}
        schedulingPolicy: {nodeSelector: {pool: queues}}
        volumeClaimTemplates:
          - name: data
            spec: {storageClassName: fast, resources: {requests: {storage: 40Gi}}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: shop-broker-w7c-config
  namespace: queues
  labels: {app.kubernetes.io/instance: shop}
data:
  broker.conf: |
    aclEnable=true
    listenPort=10911
    flushDiskType=SYNC_FLUSH
    fileReservedTime=24
    brokerClusterName=shop
    brokerName=broker-w7c
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: shop-broker-4kx-config
  namespace: queues
  labels: {app.kubernetes.io/instance: shop}
data:
  broker.conf: |
    aclEnable=true
    listenPort=10911
    flushDiskType=SYNC_FLUSH
    fileReservedTime=24
    brokerClusterName=shop
    brokerName=broker-4kx
