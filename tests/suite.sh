#!/usr/bin/env bash
# tests/suite.sh NAME: builds a test suite that `cargo test` does not run (clients, upstream, containers, health, e2e), and prints the path of its program.
# It builds all of them with the whole workspace, so that cargo can reuse everything that `cargo test` has compiled.
set -euo pipefail
cd "$(dirname "$0")/.."
cargo test --workspace --locked --test clients --test upstream --test containers --test health --test e2e --no-run --message-format=json-render-diagnostics |
  sed -n "s/.*\"target\":{[^}]*\"name\":\"$1\".*\"executable\":\"\([^\"]*\)\".*/\1/p" | tail -1 | grep .
