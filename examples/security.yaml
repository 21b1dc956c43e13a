# TLS and users (see docs/security.md). Requires the Helm chart value clusters.security=true.
# The operator generates the certificates and passwords. The application's credentials are in the Secret
# billing-rocketmq-user, and the CA certificate (ca.crt) is in the Secret demo-rocketmq-tls.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: single-master
  security:
    authentication: {}
    tls: {}
  nameServer:
    storage: {size: 64Mi}
  broker:
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume
---
apiVersion: rocketcluster.io/v1beta1
kind: RocketUser
metadata:
  name: billing
spec:
  clusterRef: {name: demo}
  publish: [invoices]
  consume: [orders]
  consumerGroups: [billing]
