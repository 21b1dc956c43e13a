#!/usr/bin/env bash
# End-to-end tests on a real Kubernetes: builds the images, starts a cluster, runs the scenarios, and always stops the cluster at the end.
#
#   tests/e2e/run.sh [SCENARIO...]     all scenarios, or those whose name contains one of the words
#   tests/e2e/run.sh prepare           only fetches and builds what the tests need besides our programs
#
# ROCKETCLUSTER_BIN  directory with static builds of our programs (default: built here)
# E2E_KUBECONFIG     use this cluster instead of starting one; E2E_LOAD is then run with each image archive (kind: "kind load image-archive")
# NODES              nodes of the cluster started here (default 3; the power cut of a node needs two, or three if a dledger group must survive it)
# E2E_KEEP           keep the namespaces and the cluster at the end
# RELEASE_IMAGES, RELEASE_ASSETS   directories with the images, and the chart and install.yaml, to test instead (deploy/release.sh test-cluster)
set -euo pipefail
e2e=$(cd "$(dirname "$0")" && pwd)
. "$e2e/../tools.sh"
. "$e2e/../supervise.sh"
export REPOSITORY=${REPOSITORY:-localhost/rocketcluster} TAG=${TAG:-dev} NODES=${NODES:-3}
say() { printf '[%4d s] %s\n' "$SECONDS" "$*"; }

need() { # PROGRAM...: exits unless these programs exist, because this script does not install them
  local p; for p in "$@"; do command -v "$p" >/dev/null || { echo "tests/e2e/run.sh needs $p" >&2; exit 1; }; done
}
need cargo go mvn javac jlink
[ -z "${E2E_KUBECONFIG:-}" ] || need kubectl helm buildah gcc readelf strip
mkdir -p "$ROCKETCLUSTER_CACHE"

# Prepares Kubernetes and the clients' image. Both are cached, so only the first run is slow.
prepare() {
  if [ -z "${E2E_KUBECONFIG:-}" ]; then
    "$e2e/cluster/setup.sh"
    say "Kubernetes"
    "$e2e/cluster/build.sh"
  fi
  # The chart is tested with Helm 3, and the status of a cluster with the --wait of Helm 4.
  if E2E_HELM4=$(use_tools helm4 && { command -v helm4 || command -v helm; }); then export E2E_HELM4; fi
  say "the clients' image"
  clients=$("$e2e/clients/image.sh")
}
if [ "${1:-}" = prepare ]; then prepare; exit; fi
exec 8>"$ROCKETCLUSTER_CACHE/e2e.lock" # only one run at a time, because a machine can have only one such cluster
flock -n 8 || { say "waiting for another run"; flock 8; }
use_target_dir "$e2e/../.."

clean_up() {
  if [ -z "${E2E_KUBECONFIG:-}" ] && [ -z "${E2E_KEEP:-}" ]; then
    say "stopping the cluster"
    "$e2e/cluster/down.sh" clean
  fi
  rm -rf "$archives"
}

main() {
  if [ -z "${ROCKETCLUSTER_BIN:-}" ]; then
    say "our programs"
    triple=$(uname -m)-unknown-linux-gnu
    (cd "$e2e/../.." && RUSTFLAGS="-C target-feature=+crt-static" cargo build --profile system --locked --target "$triple" -p broker -p namesrv -p operator-bin -p rocketctl)
    export ROCKETCLUSTER_BIN=$CARGO_TARGET_DIR/$triple/system
  fi
  say "the suite"
  suite=$("$e2e/../suite.sh" e2e)
  prepare

  say "images"
  export E2E_GRPC_CLIENT=${clients%/*}/grpc-client
  export MAX_MIB=52 # programs built with the profile `system` are larger than those of a release
  export KUBECACHEDIR=$archives/kubectl # otherwise kubectl would use its cache of an earlier cluster with the same address
  # The same programs with another tag, for rolling restarts.
  TAG=$TAG-next "$e2e/../../deploy/images.sh" "$archives" operator mqnamesrv mqbroker >/dev/null

  if [ -n "${E2E_KUBECONFIG:-}" ]; then
    export KUBECONFIG=$E2E_KUBECONFIG
    load=${E2E_LOAD:-true}
  else
    . "$e2e/cluster/env.sh"
    "$e2e/cluster/down.sh" clean # removes a cluster that was kept
    "$e2e/cluster/images/build.sh"
    say "starting a cluster of $NODES nodes"
    "$e2e/cluster/up.sh" 8>&-
    load=$e2e/cluster/load-images.sh
    export E2E_CLUSTER_SCRIPTS=$e2e/cluster
  fi

  say "loading images"
  for archive in "$archives"/*.tar "$clients"; do $load "$archive"; done
  if [ -n "${RELEASE_IMAGES:-}" ]; then
    say "the release's manifest"
    for archive in "$RELEASE_IMAGES"/*.tar; do $load "$archive"; done
    export E2E_CHART=$RELEASE_ASSETS/rocketcluster-operator-$TAG.tgz
    # The scenarios set the image themselves.
    helm template "$E2E_CHART" --kube-version 1.34.0 --skip-tests | grep -F "image: \"$REPOSITORY/operator:$TAG\""
    kubectl apply --server-side --filename "$RELEASE_ASSETS/install.yaml"
    kubectl rollout status deployment/rocketcluster-operator --namespace rocketcluster-system --timeout 900s
    kubectl create namespace e2e-manifest
    kubectl apply --namespace e2e-manifest --filename "$e2e/../../examples/single-master.yaml"
    kubectl wait --namespace e2e-manifest rocketcluster/demo --for condition=Ready --timeout 900s
    kubectl delete namespace e2e-manifest --timeout 900s
    kubectl delete --filename "$RELEASE_ASSETS/install.yaml" --timeout 900s # Helm would not adopt these objects
  else
    say "quick start"
    "$e2e/../../deploy/quickstart.sh" --load "$load" --tag "$TAG" --namespace e2e-quickstart \
      --set log.format=text,clusters.security=true --timeout 900
    kubectl delete namespace e2e-quickstart --timeout 900s # some scenarios expect no other cluster
  fi

  say "scenarios"
  E2E_ROOT=$e2e/../.. "$suite" "$@" 8>&-
  say "done"
}

archives=$(mktemp -d)
supervise clean_up main "$@"
