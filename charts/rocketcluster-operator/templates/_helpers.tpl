{{- define "operator.name" -}}
{{- $name := printf "%s-%s" .Release.Name (.Values.nameOverride | default (contains "rocketcluster" .Release.Name | ternary "operator" "rocketcluster-operator")) }}
{{- .Values.fullnameOverride | default $name | trunc 63 | trimSuffix "-" }}
{{- end }}
{{- define "operator.selector" -}}
app.kubernetes.io/name: rocketcluster-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
{{- define "operator.labels" -}}
{{ include "operator.selector" . }}
app.kubernetes.io/version: {{ include "operator.tag" . | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}
{{- define "operator.tag" -}}
{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}
{{- define "operator.image" -}}
{{ .Values.image.repository }}/operator:{{ include "operator.tag" . }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}
{{- define "operator.serviceAccount" -}}
{{ .Values.serviceAccount.create | ternary (.Values.serviceAccount.name | default (include "operator.name" .)) (.Values.serviceAccount.name | default "default") }}
{{- end }}
{{- define "operator.podSecurity" -}}
{{- $defaults := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- /* A platform that chooses the user of the brokers also chooses that of the operator. */}}
{{- if .Values.clusters.userId | int64 }}{{ $defaults = merge $defaults (dict "runAsUser" 65532 "runAsGroup" 65532) }}{{ end }}
{{- mergeOverwrite $defaults .Values.podSecurityContext | toYaml }}
{{- end }}
{{- define "operator.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}
{{- define "operator.env" -}}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
- {name: ROCKETCLUSTER_IMAGE_REPOSITORY, value: {{ .Values.image.repository | quote }}}
- {name: ROCKETCLUSTER_IMAGE_TAG, value: {{ include "operator.tag" . | quote }}}
- {name: ROCKETCLUSTER_IMAGE_PULL_POLICY, value: {{ .Values.image.pullPolicy | quote }}}
- {name: ROCKETCLUSTER_IMAGE_PULL_SECRETS, value: {{ join "," .Values.clusters.imagePullSecrets | quote }}}
- {name: ROCKETCLUSTER_USER_ID, value: {{ .Values.clusters.userId | int64 | quote }}}
- {name: ROCKETCLUSTER_WATCH_NAMESPACES, value: {{ join "," .Values.watchNamespaces | quote }}}
- {name: ROCKETCLUSTER_LEASE_NAME, value: {{ include "operator.name" . | quote }}}
- {name: ROCKETCLUSTER_LOG_FORMAT, value: {{ .Values.log.format | quote }}}
- {name: RUST_LOG, value: {{ .Values.log.level | quote }}}
{{- with .Values.traces.endpoint }}
- {name: OTEL_EXPORTER_OTLP_ENDPOINT, value: {{ . | quote }}}
{{- end }}
{{- with .Values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end }}
{{/* The operator's permissions for the objects of a RocketCluster. */}}
{{- define "operator.workloadRules" -}}
- apiGroups: [""]
  resources: [services, configmaps, serviceaccounts]
  verbs: [get, list, watch, create, patch, delete]
{{- if .Values.clusters.security }}
- apiGroups: [""]
  resources: [secrets]       # passwords and certificates of clusters with spec.security
  verbs: [get, create, patch]
{{- end }}
- apiGroups: [apps]
  resources: [statefulsets, deployments]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies, ingresses]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [pods]          # delete: a rolling restart deletes pods that are not ready; create: a pod checks a new image
  verbs: [get, list, watch, create, delete]
- apiGroups: [""]
  resources: [pods/eviction] # and evicts ready pods, which respects PodDisruptionBudgets
  verbs: [create]
- apiGroups: [""]
  resources: [persistentvolumeclaims] # patch: to let volumes grow; delete: to replace a volume whose disk is gone
  verbs: [get, list, watch, patch, delete]
- apiGroups: [""]
  resources: [events]        # to find out why a pod is not created or does not start
  verbs: [list]
- apiGroups: [rocketcluster.io]
  resources: [rocketclusters]
  verbs: [get, list, watch]
- apiGroups: [rocketcluster.io]
  resources: [rockettopics, rocketconsumergroups, rocketusers]
  verbs: [get, list, watch]
- apiGroups: [rocketcluster.io]
  resources: [rocketbackups] # delete: when a backup has expired
  verbs: [get, list, watch, delete]
- apiGroups: [rocketcluster.io]
  resources: [rocketclusters/status, rockettopics/status, rocketconsumergroups/status, rocketbackups/status, rocketusers/status]
  verbs: [get, patch]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
{{- end }}
{{/* Two operators that watch the same RocketClusters would undo each other's work. Only somebody who installs an operator for all
     namespaces may list the Deployments of all. */}}
{{- define "operator.alone" -}}
{{- if not .Values.watchNamespaces }}
{{- range (lookup "apps/v1" "Deployment" "" "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $own := and (eq .metadata.namespace $.Release.Namespace) (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
{{- if and (eq (get $labels "app.kubernetes.io/name") "rocketcluster-operator") (not $own) }}
{{- fail (printf "the operator %s in the namespace %s is already there. Two operators must not watch the same namespaces: set watchNamespaces for both, or uninstall one" .metadata.name .metadata.namespace) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
