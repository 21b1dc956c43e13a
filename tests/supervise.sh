# shellcheck shell=bash
# Sourced by scripts that start servers, and must stop them however they end.
#
# A trap is not enough for that. Bash delays it until the current command has ended, a second Ctrl-C
# or a write to a closed pipe aborts it, and SIGKILL skips it. So `supervise` uses three process groups:
#
#   the script       waits, and passes signals on to the supervisor
#   the supervisor   waits until the command or the script ends, stops the command's group, and cleans up
#   the command      with all its children
#
# The command has no standard input, and Ctrl-Z does not suspend it.

# The time between SIGTERM and SIGKILL. It is enough for a nested script to stop its Kubernetes.
STOP_TIMEOUT_SECONDS=${STOP_TIMEOUT_SECONDS:-60}

# supervise CLEANUP COMMAND...: runs COMMAND, then the function CLEANUP, and exits with the status of
# COMMAND, or with 128 plus the number of the signal that has interrupted it. Both run in subshells,
# so CLEANUP does not see the variables that COMMAND sets.
supervise() {
  set -m # gives a background job a process group of its own
  run_supervisor "$@" </dev/null &
  supervisor=$!
  set +m

  trap 'exit_after_cleanup 129' HUP
  trap 'exit_after_cleanup 130' INT
  trap 'exit_after_cleanup 143' TERM
  wait "$supervisor"
  exit
}

exit_after_cleanup() { # STATUS
  trap '' HUP INT TERM PIPE
  kill "$supervisor" 2>/dev/null || true
  wait "$supervisor" || true
  exit "$1"
}

run_supervisor() { # CLEANUP COMMAND...
  local cleanup=$1 interrupted='' group status
  shift
  trap 'interrupted=yes' HUP INT TERM PIPE

  set -m
  (set +m; "$@") &
  group=$!
  set +me

  # In a subshell, $$ is still the id of the script.
  while [ -z "$interrupted" ] && is_alive $$ && is_alive "$group"; do sleep 0.2; done 2>/dev/null

  trap '' HUP INT TERM PIPE
  stop_process_groups "$group"
  wait "$group" 2>/dev/null
  status=$?

  # If our standard output is closed, the second cat keeps reading, so that the cleanup does not hit a closed pipe.
  "$cleanup" 2>&1 | { cat 2>/dev/null || cat >/dev/null; }
  exit "$status"
}

is_alive() { # PID: a zombie counts as dead, if /proc is available to detect it
  local stat=''
  read -r stat <"/proc/$1/stat"
  kill -0 "$1" && [[ $stat != *") Z "* ]]
}

# stop_process_groups ID...: terminates all processes of these groups, and waits until they have ended.
stop_process_groups() {
  local signal group deadline
  for signal in TERM KILL; do
    for group; do kill -s $signal -- "-$group"; done

    deadline=$((SECONDS + STOP_TIMEOUT_SECONDS))
    for group; do
      while kill -0 -- "-$group" && [ $SECONDS -lt $deadline ]; do sleep 0.1; done
    done
  done
} 2>/dev/null
