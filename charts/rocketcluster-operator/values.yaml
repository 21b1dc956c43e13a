# README.md has a table of these values, which is generated from this file and values.schema.json.
# The images are <repository>/operator, <repository>/mqnamesrv, <repository>/mqbroker and, for consoles,
# <repository>/rocketctl. They all use the same tag.
image:
  repository: rocketcluster
  tag: ""               # default: the chart's appVersion
  digest: ""            # pins the operator image, for example sha256:0123...
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""        # suffix that follows the release name in object names
fullnameOverride: ""    # replaces the whole name, including that of the Lease; do not change it in a running installation
commonLabels: {}

# The replicas elect a leader through a Lease. If the leader stops, another replica takes over.
replicas: 1

# To install the chart more than once in a Kubernetes cluster, set install: false in the additional installations,
# and give each installation its own watchNamespaces.
crds:
  install: true         # the CRDs and all RocketClusters are kept when the chart is uninstalled
aggregatedRoles:
  create: true          # lets the built-in admin and edit roles change RocketClusters, and the view role read them

# Namespaces to watch. If empty, the operator watches all namespaces. With a list, the operator needs no cluster-wide
# permissions for workloads. The list must include the namespaces of tenants.
watchNamespaces: []

# Defaults for the pods of all clusters
clusters:
  imagePullSecrets: []  # names of Secrets, which must exist in the namespace of each cluster
  security: false       # lets the operator read and create Secrets; required for clusters that set spec.security
  userId: 10001         # set to 0 on OpenShift, which assigns the user ID itself, including for the operator pod

log:
  level: info           # RUST_LOG syntax, for example "info", "debug" or "operator=debug,kube=warn"
  format: json          # json or text
traces:
  endpoint: ""          # OpenTelemetry collector (OTLP over gRPC) for reconciliation traces, such as http://collector.monitoring:4317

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
  enabled: false        # allows incoming connections only to the port for metrics and probes
  egress:
    enabled: false      # allows outgoing connections only to DNS, the API server (ports 443 and 6443) and cluster pods
    additionalRules: []

# Monitoring (see docs/monitoring.md). serviceMonitor, podMonitor and prometheusRule require the Prometheus Operator CRDs.
serviceMonitor:         # metrics of the operator
  enabled: false
  interval: 30s
  labels: {}
podMonitor:             # metrics of all brokers and name servers
  enabled: false
  interval: 30s
  labels: {}
prometheusRule:         # alerts; requires both serviceMonitor and podMonitor
  enabled: false
  labels: {}
  disabled: []          # names of alerts to disable
dashboards:             # dashboard ConfigMaps, which the Grafana sidecar finds by label
  enabled: false
  labels: {grafana_dashboard: "1"}
  annotations: {}
