#!/usr/bin/env bash
# Measures the installed operator with many RocketTopics in one 2m-2s-sync cluster, in a namespace that it creates and deletes.
#
#   tests/e2e/measure-topics.sh [TOPICS]     default: 2000
#
# It uses kubectl and /proc, so it measures any version of the operator, but the nodes must run on this machine (cluster/up.sh).
# IDLE_SECONDS  how long the idle operator is measured (default 60), after a pause of 40 s
set -euo pipefail
export LC_ALL=C
count=${1:-2000} idle=${IDLE_SECONDS:-60} namespace=measure-topics-$$
work=$(mktemp -d)
watch=
finish() {
  [ -z "$watch" ] || kill "$watch" 2>/dev/null || true
  kubectl delete namespace "$namespace" --wait=false >/dev/null
  rm -rf "$work"
}
trap finish EXIT

k() { kubectl -n "$namespace" "$@"; }
since() { awk -v from="$1" -v to="$EPOCHREALTIME" 'BEGIN { printf "%.2f", to - from }'; }
# Prints the directories in /proc of the processes whose environment has this entry.
processes() { grep -lzx -- "$1" /proc/[0-9]*/environ 2>/dev/null | xargs -r -n1 dirname || true; }
cpu_seconds() { # directories
  local p
  for p in "$@"; do sed 's/.*) //' "$p/stat"; done | awk -v hz="$(getconf CLK_TCK)" '{ t += $12 + $13 } END { print t / hz }'
}
cpu_since() { awk -v from="$1" -v to="$(cpu_seconds "${@:2}")" 'BEGIN { printf "%.2f", to - from }'; }
topics() { # names
  printf -- '---\n{"apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketTopic", "metadata": {"name": "%s"}, "spec": {"clusterRef": {"name": "demo"}, "queues": 4}}\n' "$@"
}
# Waits until the watch has seen `count` Ready topics whose names match `pattern`.
wait_ready() { # pattern count pause
  local end=$((SECONDS + 1800))
  until [ "$(grep -x "$1 True" "$work/watch" | sort -u | wc -l)" -ge "$2" ]; do
    if [ $SECONDS -ge $end ] || ! kill -0 "$watch"; then echo "the topics $1 are not Ready" >&2; exit 1; fi
    sleep "$3"
  done
}
one_more() { # prefix: creates five topics one at a time, and prints their times to Ready, sorted
  local n begun
  for n in 1 2 3 4 5; do
    sleep 2
    begun=$EPOCHREALTIME
    topics "$1-$n" | k create --validate=false -f - >/dev/null
    wait_ready "$1-$n" 1 0.02
    echo "$(since "$begun") "
  done | sort -n | tr -d '\n'
}

kubectl create namespace "$namespace" >/dev/null
k apply -f - >/dev/null <<YAML
apiVersion: rocketcluster.io/v1beta1
kind: RocketCluster
metadata: {name: demo}
spec:
  mode: 2m-2s-sync
  nameServer: {storage: {size: 64Mi}}
  broker:
    storage: {size: 1Gi}
    config: {mappedFileSizeCommitLog: 67108864}
    pod: {env: [{name: MEASURED_BY, value: $namespace}]}
YAML
k wait rocketcluster demo --for=condition=Ready --timeout=10m >/dev/null
k wait rocketcluster demo --for=condition=Progressing=False --timeout=10m >/dev/null
mapfile -t brokers < <(processes "MEASURED_BY=$namespace")
mapfile -t operator < <(processes 'ROCKETCLUSTER_LEASE_NAME=.*')
if [ "${#brokers[@]}" != 4 ] || [ "${#operator[@]}" != 1 ]; then
  echo "expected 4 brokers and 1 operator on this machine, found ${#brokers[@]} and ${#operator[@]}" >&2
  exit 1
fi
kubectl -n "$namespace" get rockettopics --watch \
  -o 'jsonpath={.metadata.name} {.status.conditions[?(@.type=="Ready")].status}{"\n"}' >"$work/watch" &
watch=$!

alone=$(one_more first)
echo "one more topic in an empty cluster: ${alone}s"

mapfile -t names < <(seq -f 'bulk-%.0f' "$count")
topics "${names[@]}" >"$work/topics.yaml"
begun=$EPOCHREALTIME of_brokers=$(cpu_seconds "${brokers[@]}") of_operator=$(cpu_seconds "${operator[@]}")
k create -f "$work/topics.yaml" >/dev/null
created=$(since "$begun")
wait_ready 'bulk-[0-9]*' "$count" 0.2
echo "$count topics until all are Ready: $(since "$begun") s, of which kubectl create takes $created"
echo "CPU for that: brokers $(cpu_since "$of_brokers" "${brokers[@]}") s, operator $(cpu_since "$of_operator" "${operator[@]}") s"

sleep 40
of_operator=$(cpu_seconds "${operator[@]}")
sleep "$idle"
awk -v used="$(cpu_since "$of_operator" "${operator[@]}")" -v idle="$idle" \
  'BEGIN { printf "the operator while nothing changes: %.4f cores\n", used / idle }'

among=$(one_more last)
echo "one more topic among $count: ${among}s"
awk '/^VmHWM/ { peak = $2 } /^RssAnon/ { own = $2 }
  END { printf "memory of the operator: %d MiB of its own; at most %d MiB resident since its start\n", own / 1024, peak / 1024 }' "${operator[0]}/status"
