#!/usr/bin/env bash
# Checks that each of two checkouts that share the cache runs its own code.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset CARGO_TARGET_DIR
ROCKETCLUSTER_CACHE=$work/cache
. "$root/tests/tools.sh"

for checkout in first second; do
  mkdir -p "$work/$checkout/src"
  cp "$root/rust-toolchain.toml" "$work/$checkout"
  printf '[package]\nname = "probe"\nedition = "2024"\n[profile.system]\ninherits = "release"\n[profile.test]\nopt-level = 1\n' >"$work/$checkout/Cargo.toml"
  echo "fn main() { println!(\"$checkout\") }" >"$work/$checkout/src/main.rs"
  (cd "$work/$checkout" && cargo generate-lockfile --quiet --offline)
done
for checkout in first second first; do
  (
    cd "$work/$checkout"
    use_target_dir .
    for options in "" "--profile test" "--profile system" "--profile system --target host-tuple" "--release --target host-tuple"; do
      ran=$(cargo run --quiet $options)
      [ "$ran" = "$checkout" ] || { echo "error: cargo run $options in the $checkout checkout ran the code of the $ran" >&2; exit 1; }
    done
  )
done
