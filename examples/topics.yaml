# A topic and a consumer group for the cluster `demo`, which the other examples create (except production.yaml).
# The operator creates the topic and the group on all broker groups, and reverts any manual changes to them.
# If you set `whenDeleted: Delete`, deleting a resource also deletes the topic or group from the brokers.
apiVersion: rocketcluster.io/v1beta1
kind: RocketTopic
metadata:
  name: orders
spec:
  clusterRef: {name: demo}
  queues: 8                 # per broker group
---
apiVersion: rocketcluster.io/v1beta1
kind: RocketConsumerGroup
metadata:
  name: billing
spec:
  clusterRef: {name: demo}
  maxRetries: 5             # after 5 retries, a failed message goes to the dead-letter topic
