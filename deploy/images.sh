#!/usr/bin/env bash
# deploy/images.sh OUT [IMAGE...]: builds the images of the Dockerfile as archives OUT/IMAGE.tar,
# with buildah and without a Docker engine.
#
# ROCKETCLUSTER_BIN  directory with static builds of the programs (default: they are built)
# REPOSITORY, TAG    the images are named $REPOSITORY/IMAGE:$TAG
# MAX_MIB            fail if an image is larger; rocketctl, which includes the console, may be twice as large
set -euo pipefail
cd "$(dirname "$0")/.."
out=$(mkdir -p "$1" && cd "$1" && pwd); shift
[ $# -gt 0 ] || set -- operator mqnamesrv mqbroker rocketctl
repository=${REPOSITORY:-localhost/rocketcluster} tag=${TAG:-dev}
bin=${ROCKETCLUSTER_BIN:-}
if [ -z "$bin" ]; then
  target=$(uname -m)-unknown-linux-gnu
  RUSTFLAGS="-C target-feature=+crt-static" cargo build --release --locked --target "$target"
  bin=${CARGO_TARGET_DIR:-target}/$target/release
fi

T=$(mktemp -d)
buildah=(buildah --storage-driver vfs --root "$T/storage" --runroot "$T/run")
# Without root, only buildah can delete the files that belong to the images' user.
trap '"${buildah[@]}" rmi --all --force >/dev/null; rm -rf "$T"' EXIT
for image in "$@"; do
  context=$T/$image
  deploy/image-files.sh "$bin" "$context" "$image"
  size=$(stat -c %s "$context/$image/usr/local/bin/$image") limit=$((${MAX_MIB:-0} * 1024 * 1024))
  [ "$image" != rocketctl ] || limit=$((limit * 2))
  [ "$limit" = 0 ] || [ "$size" -le "$limit" ] ||
    { echo "$image has $size bytes, more than $limit" >&2; exit 1; }
  # Use Docker's format, because the OCI format does not support health checks.
  "${buildah[@]}" bud -q --format docker --isolation chroot --target "$image" -t "$repository/$image:$tag" "$context" >/dev/null
  rm -f "$out/$image.tar"
  "${buildah[@]}" push -q "$repository/$image:$tag" "docker-archive:$out/$image.tar:$repository/$image:$tag"
  awk -v n="$repository/$image:$tag" -v s="$size" 'BEGIN {printf "%-44s %5.1f MiB\n", n, s / 1048576}'
done
