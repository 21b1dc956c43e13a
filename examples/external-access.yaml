# Access for clients outside Kubernetes (see docs/listeners.md). To get the name server address for these clients, run:
#   kubectl get rocketcluster demo -o jsonpath='{.status.listeners[?(@.name=="external")].nameServers}'
# Anyone who can reach the nodes can use this cluster. To restrict access, see security.yaml.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: single-master
  listeners:
    - name: external
      type: NodePort
      firstPort: 30000          # port of the name servers; each broker group gets nine of the following ports
      # host: mq.example.org    # default: the address of each pod's node
  nameServer:
    storage: {size: 64Mi}
  broker:
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume
