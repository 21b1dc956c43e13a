#!/usr/bin/env bash
# Measures the time from `kubectl apply` to Ready, alternating with the time that Kubernetes needs for the same objects without
# the operator. It needs jq, an installed operator and nodes that have the images. It creates and deletes a namespace.
#
#   tests/e2e/measure-start.sh [PAIRS] [FILE]     default: 5, and examples/dledger.yaml
set -euo pipefail
export LC_ALL=C
pairs=${1:-5} file=${2:-$(dirname "$0")/../../examples/dledger.yaml} namespace=measure-start-$$
work=$(mktemp -d)
finish() {
  kubectl delete namespace "$namespace" --wait=false >/dev/null
  rm -rf "$work"
}
trap finish EXIT

k() { kubectl -n "$namespace" "$@"; }
since() { awk -v from="$1" -v to="$EPOCHREALTIME" 'BEGIN { printf "%.2f\n", to - from }'; }
median() { sort -n "$1" | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }
remove() { # FILE
  k delete -f "$1" --cascade=foreground >/dev/null
  k delete pods,persistentvolumeclaims --all >/dev/null
}
# Copies the cluster's objects without their addresses, and without labels and owners so that the operator ignores the copies.
copy_objects() {
  k get serviceaccounts,configmaps,services,poddisruptionbudgets,statefulsets -l rocketcluster.io/cluster -o json |
    jq '.items[] |= (del(.status) | .metadata |= {name} | if .spec.clusterIP != "None" then del(.spec.clusterIP, .spec.clusterIPs) else . end)'
}

kubectl create namespace "$namespace" >/dev/null
for _ in $(seq "$pairs"); do
  begun=$EPOCHREALTIME
  k apply -f "$file" >/dev/null
  k wait --for=condition=Ready --timeout=10m -f "$file" >/dev/null
  since "$begun" >>"$work/operator"
  copy_objects >"$work/objects.json"
  sizes=$(jq -r '.items[] | select(.kind == "StatefulSet") | "\(.metadata.name) \(.spec.replicas)"' "$work/objects.json")
  remove "$file"

  begun=$EPOCHREALTIME
  k create --validate=false -f "$work/objects.json" >/dev/null
  while read -r name replicas; do
    k wait --for="jsonpath={.status.readyReplicas}=$replicas" --timeout=10m "statefulset/$name" >/dev/null
  done <<<"$sizes"
  since "$begun" >>"$work/kubernetes"
  remove "$work/objects.json"
done
for side in operator kubernetes; do echo "$side: median $(median "$work/$side") s of $(xargs <"$work/$side")"; done
