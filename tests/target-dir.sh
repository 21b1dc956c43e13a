#!/usr/bin/env bash
# Checks that each of the checkouts that share the cache runs its own code, and that CI builds only what differs.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
work=$(cd "$(mktemp -d)" && pwd -P)
trap 'rm -rf "$work"' EXIT
unset CARGO_TARGET_DIR
ROCKETCLUSTER_CACHE=$work/cache
. "$root/tests/tools.sh"

create() { # create CHECKOUT EXPRESSION: creates a package that prints the expression
  mkdir -p "$work/$1/src"
  cp "$root/rust-toolchain.toml" "$work/$1"
  printf '[package]\nname = "probe"\nedition = "2024"\n[profile.system]\ninherits = "release"\n[profile.test]\nopt-level = 1\n' >"$work/$1/Cargo.toml"
  echo "fn main() { println!(\"{}\", $2) }" >"$work/$1/src/main.rs"
  (cd "$work/$1" && cargo generate-lockfile --quiet --offline && git init --quiet)
}
expect() ( # expect CHECKOUT OUTPUT built|reused
  cd "$work/$1"
  use_target_dir .
  for options in "" "--profile test" "--profile system" "--profile system --target host-tuple" "--release --target host-tuple"; do
    output=$(cargo run $options 2>"$work/log") || { cat "$work/log" >&2; exit 1; }
    if grep -q Compiling "$work/log"; then build=built; else build=reused; fi
    [ "$output $build" = "$2 $3" ] || { echo "error: cargo run $options in $1 (CI=$CI): expected $2 $3, got $output $build" >&2; exit 1; }
  done
)
save() (cd "$work/$1" && CARGO_TARGET_DIR=$ROCKETCLUSTER_CACHE/target save_snapshot)

# All sources are older than the first build.
create first '"first"'
create second '"second"'
create path-a 'env!("CARGO_MANIFEST_DIR")'
create path-b 'env!("CARGO_MANIFEST_DIR")'
for CI in false true; do
  expect first first built
  expect second second built
done

create clone '"second"'
expect clone second reused
# A copy of a checkout must build a change that the original has never built.
create clone '"third"'
create third '"third"'
expect third third built
expect path-a "$work/path-a" built
expect path-b "$work/path-b" built
rm -r "$work/path-b"
expect first first built

# The snapshot replaces a checkout that is gone, for a clone at the same path or at another.
save first
rm -r "$work/first"
create first '"first"'
expect first first reused
save first
rm -r "$work/first"
create clone '"first"'
expect clone first reused
# The snapshot is stale after a run that has built other sources and was interrupted.
save clone
expect second second built
rm -r "$work/second"
save clone # has no effect, because another checkout has used the cache
expect clone first built
# A change between the last build and the snapshot does not count as built.
create clone '"third"'
save clone
rm -r "$work/clone"
expect third third built
