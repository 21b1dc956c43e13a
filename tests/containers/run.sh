#!/usr/bin/env bash
# tests/containers/run.sh [WORD...]: builds the images from the final stages of the Dockerfile, and
# runs the tests with one of these words in their name. The default is all.
#
# ROCKETCLUSTER_BIN  directory with static builds of the programs (default: they are built)
# CONTAINERS_SUITE   the program of tests/containers/main.rs (default: it is built)
# RELEASE_IMAGES     directory with image archives to test instead (deploy/release.sh test-images)
#
# The names of all images, containers, networks and volumes begin with $TEST_PREFIX, and only these
# are removed. The exception is the compose example, which needs its ports and the network "rocketmq".
set -euo pipefail
self=$(readlink -f "$0")
cd "${self%/*}/../.."
. tests/tools.sh
. tests/supervise.sh

if [ -z "${TEST_PREFIX:-}" ]; then
  lack=$(tests/containers/engine.sh lacks)
  [ -z "$lack" ] || { echo "error: $lack" >&2; exit 1; }
  tests/containers/install.sh
  use_tools docker-compose
  use_target_dir .
  if [ -z "${ROCKETCLUSTER_BIN:-}" ]; then
    triple=$(uname -m)-unknown-linux-gnu
    RUSTFLAGS="-C target-feature=+crt-static" cargo build --locked --target "$triple" --profile system \
      -p rocketctl -p broker -p namesrv -p operator-bin -p benchmarks
    ROCKETCLUSTER_BIN=$CARGO_TARGET_DIR/$triple/system
  fi
  CONTAINERS_SUITE=${CONTAINERS_SUITE:-$(tests/suite.sh containers)}
  export ROCKETCLUSTER_BIN CONTAINERS_SUITE TEST_PREFIX=rocketcluster-test-$$
  exec tests/containers/engine.sh run "$self" "$@"
fi

clean_up() {
  local kind
  docker ps --all --quiet --filter "name=$TEST_PREFIX-" | xargs -r docker rm --force --volumes
  for kind in volume network; do
    docker $kind ls --quiet --filter "name=$TEST_PREFIX-" | xargs -r docker $kind rm
  done
  docker images --format '{{.Repository}}:{{.Tag}}' "$TEST_PREFIX/*/*" | xargs -r docker rmi
  docker image prune --force --filter "label=$TEST_PREFIX"
  rm -rf "$context"
} >/dev/null

main() {
  if [ -z "${RELEASE_IMAGES:-}" ]; then
    deploy/image-files.sh "$ROCKETCLUSTER_BIN" "$context"
    # The label marks what the classic builder leaves of the first stage.
    sed -i "1a LABEL $TEST_PREFIX=build" "$context/Dockerfile"
  fi

  docker buildx version >/dev/null 2>&1 || export DOCKER_BUILDKIT=0
  for image in mqnamesrv mqbroker rocketctl operator; do
    if [ -n "${RELEASE_IMAGES:-}" ]; then
      loaded=$(docker load --quiet --input "$RELEASE_IMAGES/$image.tar" | sed -n 's/^Loaded image: //p')
      docker tag "$loaded" "$TEST_PREFIX/rocketcluster/$image:dev"
      docker rmi "$loaded" >/dev/null
      continue
    fi
    log=$(docker build --target $image --tag "$TEST_PREFIX/rocketcluster/$image:dev" "$context" 2>&1) ||
      { echo "$log"; echo "error: cannot build $image"; exit 1; }
  done

  cd tests
  # The tests wait for health checks most of the time.
  RUST_TEST_THREADS=${RUST_TEST_THREADS:-4} "$CONTAINERS_SUITE" "$@"
}

context=$(mktemp -d)
supervise clean_up main "$@"
