# README.md lists these values; it is made from this file and values.schema.json.
# The images are <repository>/operator, <repository>/mqnamesrv, <repository>/mqbroker and, for consoles, <repository>/rocketctl, with the same tag.
image:
  repository: rocketcluster
  tag: ""               # default: the chart's appVersion
  digest: ""            # pins the operator's own image, such as sha256:0123...
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""        # follows the name of the release in the names of objects
fullnameOverride: ""    # replaces both; it also names the Lease, so do not change it in a running installation
commonLabels: {}

# A Lease decides which replica leads. The others take over when it stops.
replicas: 1

# Another installation in the same cluster needs install: false, and each needs its own watchNamespaces.
crds:
  install: true         # the definition stays when the chart is uninstalled, with all RocketClusters
aggregatedRoles:
  create: true          # lets the roles admin and edit of a namespace change RocketClusters, and view read them

# Namespaces to watch; empty: all. With a list, the operator needs no cluster-wide permissions for workloads.
# The list must also have the namespaces of tenants.
watchNamespaces: []

# Defaults for the pods of all clusters
clusters:
  imagePullSecrets: []  # names of Secrets, which must exist in the namespace of each cluster
  security: false       # lets the operator read and make Secrets, which clusters with spec.security need
  userId: 10001         # 0 for OpenShift, which chooses the user itself, also for the operator's pod

log:
  level: info           # as RUST_LOG: info, debug, operator=debug,kube=warn, ...
  format: json          # json or text
traces:
  endpoint: ""          # an OpenTelemetry collector for traces of reconciles (OTLP over gRPC), such as http://collector.monitoring:4317

resources:
  requests: {cpu: 10m, memory: 32Mi}
  limits: {memory: 256Mi}

serviceAccount:
  create: true
  name: ""
  annotations: {}

extraEnv: []
podSecurityContext: {}  # merged into the defaults
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""

podDisruptionBudget:
  enabled: false        # useful with two or more replicas
networkPolicy:
  enabled: false        # allows only connections to the port of metrics and probes
  egress:
    enabled: false      # allows only connections to DNS, to the API server (ports 443 and 6443) and to the pods of clusters
    additionalRules: []

# Monitoring, see docs/monitoring.md. The first three need the Prometheus operator's CRDs.
serviceMonitor:         # metrics of the operator
  enabled: false
  interval: 30s
  labels: {}
podMonitor:             # metrics of all brokers and name servers
  enabled: false
  interval: 30s
  labels: {}
prometheusRule:         # alerts; they need both monitors
  enabled: false
  labels: {}
  disabled: []          # names of alerts that you do not want
dashboards:             # ConfigMaps, which Grafana's sidecar finds by their label
  enabled: false
  labels: {grafana_dashboard: "1"}
  annotations: {}
