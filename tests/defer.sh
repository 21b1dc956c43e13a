#!/usr/bin/env bash
# tests/defer.sh DIRECTORY PROGRAM: a runner for `cargo test` that lets test programs run in parallel.
# Cargo would run them one after the other. Instead of running PROGRAM, this writes a script that runs
# it later, with cargo's working directory and environment.
set -euo pipefail
program=${2##*/}
{
  export -p
  printf 'cd %q || exit\necho %q\n' "$PWD" "     Running $program of $CARGO_PKG_NAME"
  # With this variable, the test programs of a stable toolchain accept --report-time.
  printf 'RUSTC_BOOTSTRAP=1 exec %q -Z unstable-options --report-time\n' "$2"
} >"$1/${program%-*}-$CARGO_PKG_NAME-${program##*-}.sh"
