# A topic and a consumer group of the cluster `demo`, which any of the other examples creates. The operator creates them on all broker groups, and restores
# what somebody changes. With `whenDeleted: Delete` they are deleted with their objects.
apiVersion: rocketcluster.io/v1beta1
kind: RocketTopic
metadata:
  name: orders
spec:
  clusterRef: {name: demo}
  queues: 8                 # in each broker group
---
apiVersion: rocketcluster.io/v1beta1
kind: RocketConsumerGroup
metadata:
  name: billing
spec:
  clusterRef: {name: demo}
  maxRetries: 5             # then a message that fails goes to the dead-letter topic
