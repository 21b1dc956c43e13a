# Clients outside of Kubernetes (docs/listeners.md). Their name server is
#   kubectl get rocketcluster demo -o jsonpath='{.status.listeners[?(@.name=="external")].nameServers}'
# Everybody who reaches the nodes can use this cluster: see security.yaml.
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata:
  name: demo
spec:
  mode: single-master
  listeners:
    - name: external
      type: NodePort
      firstPort: 30000          # the name servers; each broker group has the next nine
      # host: mq.example.org    # default: the node of each pod
  nameServer:
    storage: {size: 64Mi}
  broker:
    storage: {size: 1Gi}
    config:
      mappedFileSizeCommitLog: 67108864   # 64 MiB segments suit a 1 GiB volume
