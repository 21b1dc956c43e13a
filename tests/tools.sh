# shellcheck shell=bash
# Sourced by scripts that use the cache. `use_tools NAME...` puts the pinned versions of third-party
# programs on the PATH, and first installs missing ones from conda-forge into the cache.
export ROCKETCLUSTER_CACHE=${ROCKETCLUSTER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/rocketcluster}

tool_package() {
  case $1 in
    actionlint) echo actionlint=1.7.12 ;;
    cargo-deny) echo cargo-deny=0.19.0 ;;
    coredns) echo coredns=1.8.4 ;;
    cosign) echo cosign=2.6.0 ;;
    crane) echo crane=0.21.6 ;;
    docker-compose) echo docker-compose=5.5.1 ;;
    etcd) echo etcd=3.4.16 ;;
    helm) echo kubernetes-helm=3.19.0 ;;
    helm4) echo kubernetes-helm=4.2.0 ;;
    kubectl) echo kubernetes-client=1.34.3 ;;
    kube-* | kubelet) echo kubernetes-server=1.34.3 ;; # depends on kubernetes-node
    mdbook) echo mdbook=0.5.2 ;;
    shellcheck) echo shellcheck=0.11.0 ;;
    syft) echo syft=1.44.0 ;;
    yq) echo go-yq=4.53.2 ;;
    zizmor) echo zizmor=1.23.1 ;;
    *) echo "tests/tools.sh has no version for $1" >&2; return 1 ;;
  esac
}

# go_static build|install ARGUMENTS...: builds a static Go program. The test programs are mostly idle,
# so the flags favour compile time over speed. Using the same flags lets them share compiled packages.
go_static() {
  CGO_ENABLED=0 GOGC=400 go "$1" -trimpath -buildvcs=false -gcflags='all=-l -dwarf=false' -ldflags '-s -w' "${@:2}"
}

# copy_mtimes_from CHECKOUT: makes cargo rebuild exactly those crates whose sources differ from CHECKOUT's.
# Identical files get CHECKOUT's modification times. The others are touched, and so are files that embed
# their own path at compile time.
copy_mtimes_from() {
  local file
  git ls-files -z --cached --others --exclude-standard | while IFS= read -rd '' file; do
    if cmp -s "$1/$file" "$file" && ! grep -qF 'env!("CARGO_MANIFEST_DIR")' "$file"; then
      touch -r "$1/$file" "$file" || exit
    else
      touch -c "$file" || exit
    fi
  done
}

# save_snapshot: in CI, copies the sources with their modification times into the cache, because the
# clone may be gone by the next run. Call it in the checkout, after its last build.
save_snapshot() (
  set -o pipefail
  [ "${CI:-}" = true ] && [ -e .git ] && [ "$CARGO_TARGET_DIR" = "$ROCKETCLUSTER_CACHE/target" ] &&
    [ "$(cat "$ROCKETCLUSTER_CACHE/last-checkout" 2>/dev/null)" = "$(pwd -P)" ] || exit 0
  snapshot=$ROCKETCLUSTER_CACHE/snapshot
  rm -rf "$snapshot/timestamp" "$snapshot" && mkdir -p "$snapshot/sources" && touch "$snapshot/timestamp.tmp" || exit
  # The default format of tar would round the times down to seconds.
  git ls-files -z --cached --others --exclude-standard |
    while IFS= read -rd '' file; do [ ! -f "$file" ] || printf '%s\0' "$file"; done |
    tar -cf - --format=posix --null -T - | tar -xf - -C "$snapshot/sources" &&
    mv "$snapshot/timestamp.tmp" "$snapshot/timestamp"
)

# Succeeds if the snapshot is complete and nothing has been built since. A later build may have used other sources.
snapshot_is_current() {
  local newer
  newer=$(find "$CARGO_TARGET_DIR/" -type f -newer "$ROCKETCLUSTER_CACHE/snapshot/timestamp" -print -quit 2>/dev/null) && [ -z "$newer" ]
}

# use_target_dir CHECKOUT: unless CARGO_TARGET_DIR is set, selects the one in the cache, where checkouts
# share compiled dependencies. Cargo compares only relative paths and modification times, so it would
# reuse the workspace's own crates from another checkout, too. Their builds are therefore removed,
# except in CI.
use_target_dir() {
  [ -z "${CARGO_TARGET_DIR:-}" ] || return 0
  export CARGO_TARGET_DIR=$ROCKETCLUSTER_CACHE/target
  (
    cd "$1" || exit
    last_checkout=$ROCKETCLUSTER_CACHE/last-checkout
    previous=$(cat "$last_checkout" 2>/dev/null) || true
    if [ "${CI:-}" = true ] && [ -e .git ] && snapshot_is_current; then previous=$ROCKETCLUSTER_CACHE/snapshot/sources; fi
    [ "$previous" != "$(pwd -P)" ] || exit 0
    # Backdate files only in CI: older modification times would mislead builds in a second target
    # directory, and a clone in CI has none.
    if [ "${CI:-}" = true ] && [ -d "$previous" ] && [ -e .git ]; then
      copy_mtimes_from "$previous" || exit
    else
      for profile in dev system release; do
        cargo clean --quiet --locked --workspace --profile "$profile" || exit
        cargo clean --quiet --locked --workspace --profile "$profile" --target host-tuple || exit
      done
    fi
    mkdir -p "$ROCKETCLUSTER_CACHE" && pwd -P >"$last_checkout"
  )
}

use_tools() {
  local tool package prefix root=$ROCKETCLUSTER_CACHE/tools
  mkdir -p "$root"
  for tool in "$@"; do
    package=$(tool_package "$tool") || return
    prefix=$root/${package/=/-}
    if [ -e "$prefix/.complete" ]; then
      :
    elif command -v micromamba >/dev/null; then
      (
        # Two test stages may install the same tool concurrently. macOS has no flock, but runs only one such stage.
        if command -v flock >/dev/null; then flock 9; fi
        [ ! -e "$prefix/.complete" ] || exit 0
        echo "installing $package"
        rm -rf "$prefix"
        micromamba create --quiet --yes --root-prefix "$root/mamba" --prefix "$prefix" \
          --override-channels --channel conda-forge "$package" && touch "$prefix/.complete"
      ) 9>"$root/lock" >&2 || return
    elif command -v "$tool" >/dev/null; then
      echo "no micromamba: using $(command -v "$tool") instead of $package" >&2
      continue
    else
      echo "$tool is missing: install it ($package), or install micromamba, which fetches it" >&2
      return 1
    fi
    PATH=$prefix/bin:$PATH
  done
}
