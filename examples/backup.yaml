# Continuous backups to S3, and one on-demand backup. docs/backup.md explains how to restore them.
# Before you apply this file, enter your bucket below and create the Secret:
#   kubectl create secret generic backup-s3 --from-env-file s3.env
# s3.env must set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION. Outside AWS, also set AWS_ENDPOINT_URL.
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
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume
    backup:
      to: s3://your-bucket/rocketmq
      every: 30s
      keep: 7d
      secretRef: {name: backup-s3}
      restoreWhenEmpty: true              # after a disaster, applying this file again restores the messages
      drill: {every: 1d}
---
apiVersion: rocketcluster.io/v1beta1
kind: RocketBackup
metadata:
  name: first
spec:
  clusterRef: {name: demo}
  keep: 30d
