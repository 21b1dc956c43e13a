#!/usr/bin/env bash
# Measures the operator with many clusters: a real API server with its controllers, and simulated nodes, in a network namespace of their own. Needs root.
#
#   tests/fleet/run.sh --clusters 500                  time until all are ready, CPU time, memory
#   tests/fleet/run.sh --clusters 95 --idle 120        what 100 clusters cost that nobody changes
#   tests/fleet/run.sh --bare 500                      time that Kubernetes alone needs for the same objects
#   tests/fleet/run.sh --groups 10 --start 1000        a rolling restart; a pod needs a second to start
#
# OPERATOR  the program to measure (default: built here)
# CRDS      its definitions (default: those of this repository)
# LOG, REQUESTS  files in which its log and its requests to the API server are kept
set -euo pipefail
fleet=$(cd "$(dirname "$0")" && pwd)
root=$fleet/../..
. "$root/tests/tools.sh"
. "$root/tests/supervise.sh"
use_target_dir "$root"
if [ -z "${FLEET_ALONE:-}" ]; then
  triple=$(uname -m)-unknown-linux-gnu
  build() { (cd "$root" && RUSTFLAGS="-C target-feature=+crt-static" cargo build --profile system --locked --target "$triple" "$@"); }
  [ -n "${FLEET:-}" ] || build -p fleet
  [ -n "${OPERATOR:-}" ] || build -p operator-bin
  OPERATOR=$(readlink -f "${OPERATOR:-$CARGO_TARGET_DIR/$triple/system/operator}")
  export OPERATOR FLEET=${FLEET:-$CARGO_TARGET_DIR/$triple/system/fleet} CRDS=${CRDS:-$root/crds}
  "$root/tests/e2e/cluster/setup.sh"
  "$root/tests/e2e/cluster/build.sh"
  exec unshare --net env FLEET_ALONE=yes "$0" "$@"
fi

# From here on in the network namespace.
STATE=$(mktemp -d)
export STATE NODES=0 CLUSTER=fleet ADMINS=operator
ip link set lo up
ip route add local 10.244.0.0/16 dev lo # the addresses of all pods
cat >"$STATE/audit.yaml" <<'A'
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived, ResponseStarted]
rules:
- {level: Metadata, users: [operator]}
- {level: None}
A
export APISERVER_FLAGS="--audit-policy-file=$STATE/audit.yaml --audit-log-path=$STATE/requests --audit-log-mode=blocking --max-requests-inflight=2000 --max-mutating-requests-inflight=1000"
# By default the controllers send 20 requests a second, and then all operators take the same time.
export CONTROLLER_FLAGS="--kube-api-qps=5000 --kube-api-burst=5000 --concurrent-statefulset-syncs=50"

clean_up() {
  [ -z "${REQUESTS:-}" ] || cp "$STATE/requests" "$REQUESTS"
  "$root/tests/e2e/cluster/down.sh" clean
  rm -rf "$STATE"
}

main() {
  "$root/tests/e2e/cluster/up.sh"
  . "$root/tests/e2e/cluster/env.sh"
  stop kube-scheduler & stop volumes & stop coredns & wait # the simulated nodes take all pods themselves
  kubectl apply --server-side -f "$CRDS" >/dev/null
  until_ok 60 kubectl wait --for=condition=Established crd --all --timeout=30s
  "$FLEET" --operator "$OPERATOR" --kubeconfig "$STATE/pki/operator.conf" --requests "$STATE/requests" --log "${LOG:-$STATE/operator.log}" "$@"
}
supervise clean_up main "$@"
