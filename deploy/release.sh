#!/usr/bin/env bash
set -euo pipefail
usage() {
  cat <<'USAGE'
The steps of a release, in their order. Only `push` and `publish` upload artifacts.

Usage: deploy/release.sh STEP...

  check         RELEASE_TAG, the workspace, the chart and the images have the same version
  notes         the version's section of CHANGELOG.md
  binaries      an archive of the programs for this machine
  images        image archives for this machine's architecture (Linux)
  chart         the Helm chart, and install.yaml with the CRDs and the operator
  sbom          the crates of Cargo.lock, as SPDX
  site          the documentation
  test-archive  the README's commands with that archive, in an empty root directory (Linux)
  test-images   the tests of tests/containers with those images
  test-cluster  install.yaml, and tests/e2e with those images and that chart
  checksums     SHA256SUMS of the assets
  sign          a signature of SHA256SUMS
  push          pushes and signs the images of all architectures, and the chart
  publish       creates the GitHub release

  DIST               output directory (default: target/dist)
  REPOSITORY         where images and chart go, such as registry.example.org/rocketcluster
  ROCKETCLUSTER_BIN  directory with the programs (default: they are built)
  SCENARIOS          for test-cluster: words in the names of scenarios (default: all)
  COSIGN_KEY         sign with this key and without the public transparency log (default: keyless)
USAGE
}

cd "$(dirname "$0")/.."
. tests/tools.sh
version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
dist=${DIST:-target/dist} assets=${DIST:-target/dist}/assets
chart=charts/rocketcluster-operator
programs=(operator mqnamesrv mqbroker rocketctl)
os=$(uname -s | tr '[:upper:]' '[:lower:]')
arch=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
archive_name=rocketcluster-$version-$os-$arch
# Image names are lower case; the name of a GitHub repository need not be.
repository=$(tr '[:upper:]' '[:lower:]' <<<"${REPOSITORY:-}")
signing=(--yes)
[ -z "${COSIGN_KEY:-}" ] || signing+=(--key "$COSIGN_KEY" --tlog-upload=false)

fail() { echo "error: $*" >&2; exit 1; }
need_repository() {
  [[ $repository = [!/]*/?* ]] ||
    fail "REPOSITORY must be HOST/PATH, not '$repository' (on GitHub, set the variable REGISTRY)"
}

build() {
  [ -z "${ROCKETCLUSTER_BIN:-}" ] || return 0
  local target flags=''
  target=$(rustc --print host-tuple)
  [ "$os" != linux ] || flags='-C target-feature=+crt-static'
  RUSTFLAGS=$flags cargo build --release --locked --target "$target"
  export ROCKETCLUSTER_BIN=${CARGO_TARGET_DIR:-target}/$target/release
}

step_check() {
  [ "${RELEASE_TAG:-}" = "v$version" ] || fail "RELEASE_TAG is '${RELEASE_TAG:-}', not v$version"
  for key in version appVersion; do
    grep -qFx "$key: $version" $chart/Chart.yaml || fail "$key of the chart is not $version"
  done
  grep -qF "image.version=\"$version\"" Dockerfile || fail "the Dockerfile's label is not $version"
  need_repository
}

step_notes() {
  awk -v version="$version" '/^## / {on = ($2 == version); next} on' CHANGELOG.md >"$dist/notes.md"
  grep -q . "$dist/notes.md" || fail "CHANGELOG.md has no section '## $version'"
}

step_binaries() {
  build
  local name=$archive_name
  mkdir "$work/$name"
  cp LICENSE "$work/$name"
  for program in rocketctl mqbroker mqnamesrv; do
    strip -o "$work/$name/$program" "$ROCKETCLUSTER_BIN/$program"
    [[ $("$work/$name/$program" --version) = *"$version"* ]] || fail "$program is not $version"
  done
  tar -czf "$assets/$name.tar.gz" -C "$work" "$name"
}

step_images() {
  need_repository
  build
  MAX_MIB=${MAX_MIB:-40} REPOSITORY=$repository TAG=$version deploy/images.sh "$dist/images/$arch"
}

step_chart() {
  need_repository
  use_tools helm
  cp -R $chart "$work/chart"
  sed "s|^  repository: .*|  repository: $repository|" $chart/values.yaml >"$work/chart/values.yaml"
  helm package "$work/chart" --destination "$assets"
  { cat crds/*.yaml; echo ---; deploy/render.sh --repository "$repository"; } >"$assets/install.yaml"
  cp deploy/secrets-rbac.yaml "$assets"
}

step_sbom() {
  use_tools syft
  SYFT_CHECK_FOR_APP_UPDATE=false syft scan file:Cargo.lock --source-name rocketcluster \
    --source-version "$version" --output "spdx-json=$assets/rocketcluster-$version.spdx.json"
}

step_site() {
  use_tools mdbook
  mdbook build docs --dest-dir "$(cd "$dist" && pwd)/site"
}

# Puts the released programs into $work/released. The operator is only in its image.
unpack_programs() {
  [ ! -d "$work/released" ] || return 0
  mkdir "$work/released" "$work/layers"
  tar -xzf "$assets/$archive_name.tar.gz" -C "$work/released" --strip-components 1
  tar -xf "$dist/images/$arch/operator.tar" -C "$work/layers"
  for layer in "$work"/layers/*.tar; do tar -xf "$layer" -C "$work/layers"; done
  mv "$work/layers/usr/local/bin/operator" "$work/released"
}

step_test-archive() { tests/archive.sh "$assets/$archive_name.tar.gz"; }

step_test-images() {
  unpack_programs
  ROCKETCLUSTER_BIN=$work/released RELEASE_IMAGES=$(cd "$dist/images/$arch" && pwd) tests/containers/run.sh
}

step_test-cluster() {
  need_repository
  unpack_programs
  local from
  from=$(cd "$dist" && pwd)
  # shellcheck disable=SC2086
  ROCKETCLUSTER_BIN=$work/released RELEASE_IMAGES=$from/images/$arch RELEASE_ASSETS=$from/assets \
    REPOSITORY=$repository TAG=$version tests/e2e/run.sh ${SCENARIOS:-}
}

step_checksums() {
  rm -f "$assets"/SHA256SUMS*
  (cd "$assets" && shasum -a 256 -- *) >"$work/SHA256SUMS"
  mv "$work/SHA256SUMS" "$assets"
}

step_sign() {
  use_tools cosign
  cosign sign-blob "${signing[@]}" --bundle "$assets/SHA256SUMS.bundle" "$assets/SHA256SUMS"
}

step_push() {
  need_repository
  use_tools cosign crane helm
  local image digest manifests index
  for program in "${programs[@]}"; do
    image=$repository/$program manifests=()
    for archive in "$dist"/images/*/"$program.tar"; do
      digest=$(crane digest --tarball "$archive")
      crane push "$archive" "$image@$digest"
      manifests+=(--manifest "$image@$digest")
    done
    index=$(crane index append --docker-empty-base "${manifests[@]}" --tag "$image:$version")
    cosign sign "${signing[@]}" "$index"
  done
  helm push "$assets/rocketcluster-operator-$version.tgz" "oci://$repository/charts" 2>&1 |
    tee "$work/pushed"
  digest=$(sed -n 's/^Digest: //p' "$work/pushed")
  cosign sign "${signing[@]}" "$repository/charts/rocketcluster-operator@$digest"
}

step_publish() {
  gh release create "v$version" --verify-tag --title "RocketCluster $version" \
    --notes-file "$dist/notes.md" "$assets"/*
}

for step in "${@:-}"; do declare -F "step_$step" >/dev/null || { usage >&2; exit 2; }; done
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$assets"
for step; do
  echo "==> $step"
  "step_$step"
done
