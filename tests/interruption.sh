#!/usr/bin/env bash
# Checks that an interrupted test run leaves nothing behind: no process, network, container or
# temporary directory. It runs copies of the real scripts, with stand-ins for compilers and servers,
# so it needs no root and does not disturb a real cluster on the same machine.
set -euo pipefail
[ "$(uname -s)" = Linux ] || { echo "skipped: needs Linux"; exit 0; }
root=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
checkout=$work/checkout
timeout_seconds=${TIMEOUT_SECONDS:-180}

processes_of() { # DIRECTORY: prints the ids of all processes of the runs in this directory
  grep -lzs "^RUN_DIRECTORY=$1/" /proc/[0-9]*/environ | cut -d / -f 3 || true
}
trap 'processes_of "$work" | xargs -r kill -KILL 2>/dev/null; rm -rf "$work"' EXIT

stand_in() { # PATH [BODY]: writes a script, by default with the body on the standard input
  mkdir -p "$(dirname "$checkout/$1")"
  printf '#!/usr/bin/env bash\n%s\n' "${2-$(cat)}" >"$checkout/$1"
  chmod +x "$checkout/$1"
}

create_checkout() {
  local path
  mkdir "$checkout"
  (cd "$root" && cp --parents test.sh tests/*.sh tests/{containers,e2e,e2e/cluster}/*.sh "$checkout")
  mkdir -p "$checkout"/tests/e2e/cluster/images
  touch "$checkout"/tests/e2e/cluster/{go.mod,go.sum,volumes.go}

  for path in bin/{java,javac,jlink,mvn,go,python3,kubectl,buildah,dockerd,docker-compose} \
    deploy/{images,quickstart}.sh tests/containers/install.sh \
    tests/e2e/cluster/{setup,build,certs,load-images,images/build}.sh; do
    stand_in "$path" true
  done
  stand_in bin/id 'echo 0'
  stand_in bin/findmnt 'echo cgroup'
  stand_in bin/nice '[ $# = 0 ] || exec "${@:3}"'
  stand_in bin/cargo 'phase "cargo-$1"'
  stand_in bin/nsenter 'exec sleep infinity'
  stand_in deploy/image-files.sh 'echo FROM scratch >"$2/Dockerfile"'
  stand_in tests/e2e/clients/image.sh 'phase downloads; echo clients.tar'
  stand_in tests/suite.sh 'command -v suite'
  stand_in bin/suite 'phase suite; exit "${SUITE_STATUS:-0}"'

  # In the phase that is to be interrupted, this stand-in never exits by itself. It has a child process,
  # and survives a closed pipe.
  stand_in bin/phase <<'SCRIPT'
[ "$1" = "$PHASE" ] || exit 0
trap '' PIPE ${IGNORED_SIGNAL:-}
sleep infinity >/dev/null 2>&1 &
touch "$RUN_DIRECTORY/reached"
while :; do echo "in $1" >&2; sleep 0.2; done
SCRIPT

  stand_in tests/e2e/cluster/up.sh <<'SCRIPT'
set -e
. "$(dirname "$0")/env.sh"
mkdir -p "$STATE"/{log,pid}
start etcd sleep infinity
phase control-plane
start kube-apiserver sleep infinity
"$here/node-up.sh" 1
SCRIPT

  # A file in resources/ stands for a network namespace or a container.
  stand_in bin/ip <<'SCRIPT'
case "$1 $2" in
  "netns add") touch "$RUN_DIRECTORY/resources/$3"; phase node-network ;;
  "netns del") rm -f "$RUN_DIRECTORY/resources/$3" ;;
esac
SCRIPT
  stand_in bin/docker <<'SCRIPT'
case $1 in
  version) [ -z "${NO_DOCKER:-}" ] ;;
  build) touch "$RUN_DIRECTORY/resources/container" ;;
  ps) echo container ;;
  rm) echo "removing" >&2 && rm -f "$RUN_DIRECTORY/resources/container" ;;
esac
SCRIPT
  # A stand-in for the private Docker engine, which needs its directory until it has stopped.
  stand_in bin/unshare <<'SCRIPT'
[ "${*: -1}" != true ] || exit 0
until [ "$1" = inside ]; do shift; done
touch "$RUN_DIRECTORY/resources/engine"
trap 'trap "" PIPE; [ ! -d "$2" ] || rm "$RUN_DIRECTORY/resources/engine"' EXIT
phase engine
SCRIPT
}

fail() {
  echo "error: $description: $*"
  tail -n 5 "$run/output" | sed 's/^/    /'
  exit 1
}
wait_until() { # FAILURE COMMAND...
  local deadline=$((SECONDS + timeout_seconds))
  until "${@:2}"; do
    [ $SECONDS -lt $deadline ] || fail "$1"
    sleep 0.1
  done
}
has_ended() { ! kill -0 "$1" 2>/dev/null; }
leftovers() {
  local pid
  for pid in $(processes_of "$run"); do tr '\0' ' ' <"/proc/$pid/cmdline" && echo; done 2>/dev/null
  find "$run"/{resources,tmp,cache/containers,cache/e2e-state/pid} -mindepth 1 -maxdepth 1 2>/dev/null || true
}
is_clean() { [ -z "$(leftovers)" ]; }

# check_run PHASE ENDING [VARIABLE=VALUE...] COMMAND...: runs the command until it is in this phase,
# and ends it. With the ending `exit-N`, the command must end by itself, with this status.
check_run() {
  local phase=$1 ending=$2 reader script status=0
  description="${*:3}, phase $phase, $ending"
  run=$(mktemp -d "$work/run-XXXXXX")
  mkdir "$run"/{resources,tmp}
  mkfifo "$run/pipe"

  cat "$run/pipe" >"$run/output" &
  reader=$!
  cd "$checkout"
  setsid env --default-signal --ignore-environment PATH="$checkout/bin:/usr/bin:/bin" \
    RUN_DIRECTORY="$run/" TMPDIR="$run/tmp" ROCKETCLUSTER_CACHE="$run/cache" BIN="$run/bin" \
    CARGO_TARGET_DIR="$run/target" CLUSTER="${run##*/}" PHASE="$phase" "${@:3}" >"$run/pipe" 2>&1 &
  script=$!

  [[ $ending = exit-* ]] || wait_until "the phase was not reached" test -e "$run/reached"
  case $ending in
    exit-*) ;;
    closed-pipe) kill $reader ;;
    repeated-INT) wait_until "it has not ended" interrupt_again $script ;;
    group-*) kill -s "${ending#group-}" -- -$script ;;
    *) kill -s "$ending" $script ;;
  esac
  wait_until "it has not ended" has_ended $script
  wait $script || status=$?

  # A killed script cannot wait for its cleanup. In all other cases, it must have cleaned up before it exits.
  [[ $ending != *KILL ]] || wait_until "it was not cleaned up" is_clean
  is_clean || fail "it has left behind:"$'\n'"$(leftovers)"
  case $ending in
    exit-*) [ "$status" = "${ending#exit-}" ] || fail "its status is $status" ;;
    *) [ "$status" -gt 128 ] || fail "its status is $status" ;;
  esac
}
interrupt_again() { ! kill -s INT -- "-$1" 2>/dev/null || has_ended "$1"; }

checks=()
check() { # like check_run, but in the background. The shell's notices of killed jobs are dropped.
  check_run "$@" 2>/dev/null &
  checks+=($!)
}

create_checkout
for ending in group-INT repeated-INT group-TERM TERM HUP closed-pipe KILL group-KILL; do
  check suite $ending ./test.sh e2e
done
for ending in group-INT TERM closed-pipe; do
  for phase in downloads cargo-build control-plane node-network; do
    check $phase $ending ./test.sh e2e
  done
  check cargo-test $ending ./test.sh unit
  check suite $ending ./test.sh containers
  check engine $ending NO_DOCKER=yes ./test.sh containers
done
check suite TERM tests/e2e/run.sh
check suite TERM tests/containers/run.sh
check cargo-test TERM IGNORED_SIGNAL=TERM STOP_TIMEOUT_SECONDS=3 ./test.sh unit
check none exit-0 ./test.sh e2e containers
check none exit-1 SUITE_STATUS=3 ./test.sh e2e containers
check none exit-3 SUITE_STATUS=3 tests/e2e/run.sh

failures=0
for pid in "${checks[@]}"; do wait "$pid" || failures=$((failures + 1)); done
[ $failures = 0 ] || { echo "error: $failures of ${#checks[@]} runs have failed"; exit 1; }
