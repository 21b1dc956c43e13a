#!/bin/bash
# load-images.sh file.tar...: give image archives to every running node, at the same time (no argument: all of $STATE/images).
. "$(dirname "$0")/env.sh"
[ $# -gt 0 ] || set -- "$STATE"/images/*.tar
load() { # SOCKET ARCHIVE...: as after a pull, the node knows each image by its tag and by its digest
  local images=(ctr -a "$1" -n k8s.io image) archive name digest
  for archive in "${@:2}"; do "${images[@]}" import "$archive" >/dev/null || return; done
  "${images[@]}" list | awk 'NR > 1 && $1 !~ /@|^sha256:/ { print $1, $3 }' | while read -r name digest; do
    "${images[@]}" tag --force "$name" "${name%:*}@$digest" >/dev/null || exit
  done
}
pids=()
for s in "$STATE"/node*/run/containerd/containerd.sock; do
  load "$s" "$@" & pids+=($!)
done
for p in "${pids[@]}"; do wait "$p" || exit 1; done
