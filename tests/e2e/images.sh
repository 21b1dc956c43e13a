#!/usr/bin/env bash
# tests/e2e/images.sh OUT [IMAGE...]: builds the images of the Dockerfile as docker-archives OUT/IMAGE.tar. It uses buildah and needs no Docker engine.
#
# It uses the stages of the Dockerfile, but takes the binaries from ROCKETCLUSTER_BIN, a directory with static release builds
# (default: the output directory of the command below). REPOSITORY and TAG name the images: $REPOSITORY/mqbroker:$TAG.
#   RUSTFLAGS="-C target-feature=+crt-static" cargo build --release --target $(uname -m)-unknown-linux-gnu
set -euo pipefail
cd "$(dirname "$0")/../.."
out=$(mkdir -p "$1" && cd "$1" && pwd); shift
[ $# -gt 0 ] || set -- operator mqnamesrv mqbroker rocketctl
repository=${REPOSITORY:-localhost/rocketcluster} tag=${TAG:-dev}
bin=${ROCKETCLUSTER_BIN:-${CARGO_TARGET_DIR:-target}/$(uname -m)-unknown-linux-gnu/release}
max=${MAX_MIB:-20} # largest allowed size of an image; rocketctl may have twice as much, because it has the console and all commands

T=$(mktemp -d); trap 'rm -rf "$T"' EXIT
buildah=(buildah --storage-driver vfs --root "$T/storage" --runroot "$T/run")
for image in "$@"; do
  [ -x "$bin/$image" ] || { echo "$bin/$image is missing: build it first" >&2; exit 1; }
  ! readelf -lW "$bin/$image" | grep -q INTERP || { echo "$bin/$image is not a static binary: an empty image cannot run it" >&2; exit 1; }
  context=$T/$image; mkdir -p "$context/data"
  strip -o "$context/$image" "$bin/$image"
  awk -v head="FROM scratch AS $image" '$0 == head {on = 1} on && /^$/ {exit} on {gsub("--from=build |/out/", ""); print}' Dockerfile >"$context/Dockerfile"
  [ -s "$context/Dockerfile" ] || { echo "the Dockerfile has no target $image" >&2; exit 1; }
  size=$(stat -c %s "$context/$image") limit=$((max * 1024 * 1024))
  [ "$image" != rocketctl ] || limit=$((limit * 2))
  [ "$size" -le "$limit" ] || { echo "$image has $size bytes, more than $limit" >&2; exit 1; }
  "${buildah[@]}" bud -q --isolation chroot -t "$repository/$image:$tag" "$context" >/dev/null
  rm -f "$out/$image.tar"
  "${buildah[@]}" push -q "$repository/$image:$tag" "docker-archive:$out/$image.tar:$repository/$image:$tag"
  awk -v n="$repository/$image:$tag" -v s="$size" 'BEGIN {printf "%-44s %5.1f MiB\n", n, s / 1048576}'
done
