#!/usr/bin/env bash
# Runs the project's tests, in two tiers.
#
#   ./test.sh           unit, integration and simulation tests: only Rust, no root, installs nothing
#   ./test.sh system    lints, more simulated histories, a full disk, stock clients, Docker, Kubernetes, instruction counts
#   ./test.sh STAGE...  only these: unit, lint, seeds, disk, clients, containers, health, e2e, cost
#
# The system tier installs what it needs, and lists the stages that this machine could not run. With
# CI=true, a skipped stage is a failure.
#
# Caches (cargo's target directory, Kubernetes, clients) are outside the repository.
# No step depends on the machine's speed.
set -uo pipefail
cd "$(dirname "$0")" || exit 2
. tests/tools.sh
. tests/supervise.sh
[ "${CI:-}" != true ] || export CARGO_INCREMENTAL=0 # CI builds everything once, so incremental data would only fill the disk
[ -z "${ROCKETCLUSTER_SEED:-}" ] || export PROPTEST_RNG_SEED=$ROCKETCLUSTER_SEED
mkdir -p "$ROCKETCLUSTER_CACHE"
stages=()
for stage in "${@:-unit}"; do
  case $stage in
    system) stages+=(lint disk clients containers health e2e seeds cost) ;;
    unit | lint | seeds | disk | clients | containers | health | e2e | cost) stages+=("$stage") ;;
    *) echo "unknown stage: $stage (unit, system, lint, seeds, disk, clients, containers, health, e2e, cost)" >&2; exit 2 ;;
  esac
done
use_target_dir . || exit 2

passed=() failed=() skipped=()
step() { # step NAME COMMAND...: runs a command, records the result, and continues
  local name=$1 began=$SECONDS; shift
  printf '\n==> %s: %s\n' "$name" "$*"
  if "$@" 2>&1 | print_and_save "$beside/step"; then passed+=("$(printf '%5d s  %s' $((SECONDS - began)) "$name")"); return; fi
  printf '==> FAILED: %s\n' "$name"
  failed+=("$name"$'\n'"$(reasons "$beside/step")")
  return 1
}
print_and_save() { # print_and_save LOG: like tee, but interrupts the run once the output is a closed pipe
  tee "$1" || kill $$
}
reasons() { # reasons LOG: prints the lines that say what failed, for the summary at the end
  grep -aE -A 1 '^FAIL |\.\.\. FAILED( |$)|panicked at |^error' "$1" | grep -v '^--$' | cut -c 1-300 | tail -n 20 | sed 's/^/           /'
}
skip() { skipped+=("$1: $2"); printf '\n==> skipped: %s: %s\n' "$1" "$2"; }
missing() { # missing PROGRAM...: prints the first of these programs that is not installed
  local p; for p in "$@"; do command -v "$p" >/dev/null || { echo "$p"; return 0; }; done; return 1
}
may_mount() { # prints a command prefix that allows private mounts
  local how; for how in "unshare --mount" "unshare --map-root-user --mount"; do
    if $how mount -t tmpfs small-disk /mnt 2>/dev/null; then echo "$how"; return 0; fi
  done; return 1
}

# Prints why this machine cannot run a stage; nothing if it can.
lacks() {
  local m
  case $1 in clients | containers | health | e2e | cost) [ "$(uname -s)" = Linux ] || { echo "needs Linux"; return; } ;; esac
  case $1 in
    clients | e2e) if m=$(missing java mvn go); then echo "no $m on this machine"; return; fi ;;
    containers) if m=$(missing java mvn go python3); then echo "no $m on this machine"; else tests/containers/engine.sh lacks; fi ;;
    health) if ! may_mount >/dev/null; then echo "may not mount a small file system here (needs root, or namespaces for users)"
      elif ! command -v promtool apt-get >/dev/null; then echo "no promtool on this machine"; fi ;;
    cost) if m=$(missing valgrind strace) && ! may_install; then echo "no $m on this machine"; fi ;;
  esac
  if [ "$1" = e2e ] && [ -z "${E2E_KUBECONFIG:-}" ] && [ "$(id -u)" != 0 ]; then echo "needs root to start a Kubernetes here, or E2E_KUBECONFIG for an existing one"; fi
}
may_install() { [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; }
runs() { case " ${stages[*]} " in *" $1 "*) [ -z "$(lacks "$1")" ] ;; *) return 1 ;; esac; }

# ---- background jobs: downloads, builds and simulations run at a low priority, so they use the CPU while tests are waiting.
beside=$(mktemp -d)
in_memory=/dev/shm/rocketcluster-${beside##*/}
clean_up() { # stops background jobs with all their processes
  local pid_file groups=()
  for pid_file in "$beside"/*.pid; do
    [ ! -e "$pid_file" ] || [ -e "${pid_file%pid}code" ] || groups+=("$(<"$pid_file")")
  done
  stop_process_groups "${groups[@]+"${groups[@]}"}"

  rm -rf "$beside" "$in_memory"
  save_snapshot
}
job() { # job NAME: the body of a background job, in a session of its own
  # Only the autogroup's nice value lowers the priority relative to other sessions and pods: see sched(7).
  { nice >/proc/self/autogroup; } 2>/dev/null
  "$1"
  echo $? >"$beside/$1.code"
}
begin() { # begin NAME [NICE]: runs the function of this name in the background, but only once
  [ ! -e "$beside/$1.log" ] || return 0
  printf '\n==> in the background: %s\n' "$1"
  : >"$beside/$1.log"

  # The job writes its process id before it leaves our process group, so that clean_up finds it after any interruption.
  sh -c 'echo $$ >"$0" && exec setsid "$@"' "$beside/$1.pid" nice -n "${2:-19}" \
    bash -uo pipefail -c "$(declare -p stages triple beside; declare -f); job $1" >"$beside/$1.log" 2>&1 </dev/null &
  while [ ! -s "$beside/$1.pid" ] && kill -0 $! 2>/dev/null; do sleep 0.01; done
}
result() { # result NAME: prints the output of a background job until it ends, and returns its result
  begin "$1"
  if [ -e "$beside/$1.code" ]; then cat "$beside/$1.log" # its process id may have been reused
  else tail -n +1 -f --pid="$(cat "$beside/$1.pid")" "$beside/$1.log"; fi
  [ "$(cat "$beside/$1.code" 2>/dev/null)" = 0 ]
}

run_program() { # run_program SCRIPT: runs a test program, and prints its output in one piece
  bash "$1" >"$1.log" 2>&1 </dev/null
  local code=$?
  until mkdir "${1%/*}/printing" 2>/dev/null; do sleep 0.1; done
  cat "$1.log"
  [ "$code" = 0 ] || echo "error: ${1##*/} has exited with $code"
  rmdir "${1%/*}/printing"
  [ "$code" = 0 ]
}
unit_tests() { # runs the unit tier, and writes the time of each test to a file, slowest first
  local scripts=$beside/programs times=$ROCKETCLUSTER_CACHE/test-times.txt cores code
  cores=$(getconf _NPROCESSORS_ONLN)
  # Put the stores into /dev/shm if it has room and allows executables, because one sync on a busy disk can take seconds.
  if mkdir -m 700 "$in_memory" 2>/dev/null && [ "$(df -Pk "$in_memory" | awk 'NR == 2 { print $4 }')" -ge $((4 << 20)) ] &&
    install -m 700 /dev/null "$in_memory/probe" && "$in_memory/probe" 2>/dev/null; then
    local -x TMPDIR=$in_memory
  fi
  mkdir "$scripts"
  cargo test --workspace --locked --tests --config term.quiet=true \
    --config "target.'cfg(all())'.runner = ['$PWD/tests/defer.sh', '$scripts']" || return
  echo "cargo test --workspace --locked --doc" >"$scripts/rustdoc.sh"
  # The programs named `it` wait for real processes most of the time, so the others run meanwhile.
  # Sorting the names in reverse order starts the longest programs early.
  export -f run_program
  # shellcheck disable=SC2016
  local run=(bash -c 'run_program "$0"')
  {
    find "$scripts" -name 'it-*.sh' -print0 | sort -rz | RUST_TEST_THREADS=$((3 * cores)) xargs -0 -n 1 -P 2 "${run[@]}" &
    find "$scripts" -name '*.sh' ! -name 'it-*' -print0 | sort -rz | RUST_TEST_THREADS=$cores xargs -0 -n 1 -P 2 "${run[@]}"
    code=$?
    wait $! && [ "$code" = 0 ]
  } | tee "$beside/tests"
  code=$?
  sed -nE 's/^test (.*) \.\.\. .* <([0-9.]+)s>$/\2 \1/p' "$beside/tests" | sort -rn >"$times"
  printf '\nthe slowest tests, in seconds (all are in %s):\n' "$times"
  head -n 10 "$times"
  return "$code"
}

histories() { # runs more seeds of the simulations: a broker, clusters, their scenarios, and the operator
  local run=(cargo test --workspace --locked) code=0
  SIMULATION_SEEDS=600..2000 "${run[@]}" --lib every_history || code=1
  SIMULATION_SEEDS=100..500 "${run[@]}" --test simulation every_history_of_a_cluster || code=1
  SIMULATION_SEEDS=56..168 "${run[@]}" --test simulation every_history_with_a_faulty_disk || code=1 # the other 8 of its 12 setups
  SIMULATION_SEEDS=12..120 "${run[@]}" --test simulation every_history_with_a_corrupted_log || code=1
  SIMULATION_SEEDS=48..288 "${run[@]}" --test simulation every_history_with_a_faulty_file || code=1
  SIMULATION_SEEDS=0..24 "${run[@]}" --test simulation -- --skip every_history || code=1
  SIMULATION_SEEDS=15..1000 "${run[@]}" --lib the_six_rules || code=1
  return "$code"
}

triple=$(uname -m)-unknown-linux-gnu
static() { # builds static binaries, which run in an empty image
  RUSTFLAGS="-C target-feature=+crt-static" cargo build --locked --target "$triple" "$@"
}
programs() { static --profile system -p rocketctl -p broker -p namesrv -p operator-bin -p benchmarks; }
release_broker() { static --release -p broker; } # only the broker's instructions are counted, so only it needs the slow release build
fetched() { # fetches what the clients, containers and e2e stages need besides our programs, unless it is in the cache
  if runs clients; then tests/clients/install.sh || return; fi
  if runs containers; then tests/containers/install.sh || return; fi
  if runs e2e; then tests/e2e/run.sh prepare; fi
}
suites() { # builds these test suites, and records the paths of their programs
  local name
  for name; do [ -s "$beside/$name.path" ] || tests/suite.sh "$name" >"$beside/$name.path" || return; done
}
clients() { (cd tests && UPSTREAM_SUITE=$(<"$beside/upstream.path") "$(<"$beside/clients.path")"); }
containers() { CONTAINERS_SUITE=$(<"$beside/containers.path") tests/containers/run.sh; }
health() { # uses four threads, because these tests mostly wait for the servers' timeouts
  local promtool
  promtool=$(tests/alerts/run.sh --path) || return
  # shellcheck disable=SC2046
  (cd tests && PROMTOOL=$promtool $(may_mount) "$(<"$beside/health.path")" --test-threads 4)
}
cost() { # checks counts instead of times, because counts are the same on a busy machine
  if missing valgrind strace >/dev/null; then
    apt-get install -y -q valgrind strace >/dev/null || { apt-get update -q >/dev/null && apt-get install -y -q valgrind strace >/dev/null; } || return
  fi
  local built=$CARGO_TARGET_DIR/$triple
  result release_broker &&
    cp "$built/release/mqbroker" "$built/system/mqnamesrv" "$beside" &&
    ROCKETCLUSTER_BIN=$beside "$built/system/bench" check
}
ready= # whether the clients, containers, e2e and cost stages have what they need; checked once
with_programs() {
  if [ -z "$ready" ]; then
    ready=yes
    step "programs" result programs || ready=no
    step "what clients need" result fetched || ready=no
    if [ "$ready" = yes ] && runs cost; then begin release_broker; fi
    if runs seeds; then begin histories; fi
  fi
  export ROCKETCLUSTER_BIN=$CARGO_TARGET_DIR/$triple/system
  [ "$ready" = yes ]
}

run_stages() {
  if runs clients || runs containers || runs e2e; then begin fetched 10; fi # start downloading before the builds, because downloads mostly wait for the network
  for stage in "${stages[@]}"; do
    lack=$(lacks "$stage")
    if [ -n "$lack" ]; then skip "$stage" "$lack"; continue; fi
    case $stage in
      lint)
        failed_before=${#failed[@]}
        step "format" cargo fmt --all --check
        step "clippy" cargo clippy --workspace --all-targets --locked -- -D warnings
        step "clippy of the system tests" cargo clippy --workspace --test clients --test containers --test health --test e2e --test upstream --locked -- -D warnings
        step "clippy without the simulation" cargo clippy -p runtime --features tokio --locked -- -D warnings
        step "documentation" env RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --document-private-items --locked --quiet
        if command -v promtool apt-get >/dev/null; then step "alert rules" tests/alerts/run.sh # either promtool or apt-get is enough
        else skip "alert rules" "no promtool on this machine"; fi
        step "chart, scripts, workflows, book, licences" tests/lint.sh
        if [ ${#failed[@]} -gt "$failed_before" ]; then echo "a lint failed: later stages are not run"; break; fi ;;
      unit)
        step "build of the tests" cargo test --workspace --locked --no-run
        if runs clients || runs containers || runs cost || runs e2e; then begin programs; fi
        step "unit and integration" unit_tests ;;
      seeds) step "more simulated histories" result histories ;;
      disk)
        if mount_alone=$(may_mount); then step "a disk that fills up" $mount_alone cargo test --workspace --locked --test small_disk -- --ignored
        else skip "a disk that fills up" "may not mount a small file system here (needs root, or namespaces for users)"; fi ;;
      clients) # built before with_programs starts the simulations, which hold the same cargo lock
        step "build of the clients' tests" suites clients upstream containers health && with_programs && step "unmodified clients" clients ;;
      containers) step "build of the containers' tests" suites containers && with_programs && step "images in Docker" containers ;;
      health) step "build of the health tests" suites health && with_programs && step "failures and their signals" health ;;
      e2e)
        with_programs || continue
        if runs cost; then begin cost 0; fi # count instructions while Kubernetes starts
        step "end to end on Kubernetes" tests/e2e/run.sh ;;
      cost) with_programs && begin cost 0 && step "instructions and system calls of a send" result cost ;;
    esac
  done
}

summarize() {
  printf '\n'
  for x in "${passed[@]+"${passed[@]}"}"; do echo "passed   $x"; done | sort -k 2 -rn # slowest first
  for x in "${failed[@]+"${failed[@]}"}"; do echo "FAILED   $x"; done
  for x in "${skipped[@]+"${skipped[@]}"}"; do echo "skipped  $x"; done
  echo "${#passed[@]} passed, ${#failed[@]} failed, ${#skipped[@]} skipped"
  [ ${#failed[@]} -eq 0 ] || exit 1
  if [ "${CI:-}" = true ] && [ ${#skipped[@]} -gt 0 ]; then echo "a skip is a failure under CI=true" >&2; exit 1; fi
}

main() {
  run_stages
  summarize
}
supervise clean_up main
