# Continuous backups to S3, and one on request. docs/backup.md shows how to restore them.
# Enter your bucket below, and first create the Secret:
#   kubectl create secret generic backup-s3 --from-env-file s3.env
# with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and, outside of AWS, AWS_ENDPOINT_URL.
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
      restoreWhenEmpty: true              # the same file brings the messages back after a disaster
      drill: {every: 1d}
---
apiVersion: rocketcluster.io/v1beta1
kind: RocketBackup
metadata:
  name: first
spec:
  clusterRef: {name: demo}
  keep: 30d
