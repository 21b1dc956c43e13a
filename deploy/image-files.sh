#!/usr/bin/env bash
# deploy/image-files.sh BIN OUT [IMAGE...]: writes into OUT the files that the final stages of the
# Dockerfile copy. BIN contains static builds of the programs.
set -euo pipefail
bin=$1 out=$2; shift 2
[ $# -gt 0 ] || set -- operator mqnamesrv mqbroker rocketctl
umask 022
mkdir -p "$out"/{etc,data/{store,namesrv},home/{store,namesrv,logs}}
cat >"$out/etc/passwd" <<'PASSWD'
root:x:0:0::/root:/sbin/nologin
rocketmq:x:3000:3000::/home/rocketmq:/sbin/nologin
nonroot:x:65532:65532::/:/sbin/nologin
PASSWD
printf '%s\n' root:x:0: rocketmq:x:3000: nonroot:x:65532: >"$out/etc/group"

for image; do
  [ -x "$bin/$image" ] || { echo "$bin/$image is missing: build it first" >&2; exit 1; }
  [[ $(readelf -lW "$bin/$image") != *INTERP* ]] ||
    { echo "$bin/$image is not a static binary: an empty image cannot run it" >&2; exit 1; }
  mkdir -p "$out/$image"/{bin,usr/local/bin}
  strip -o "$out/$image/usr/local/bin/$image" "$bin/$image"
  chmod 755 "$out/$image/usr/local/bin/$image"
  # Invoked as sh or bash, the program runs commands such as `sh mqbroker …`. For any other command, it
  # explains what to change.
  if [ "$image" != operator ]; then
    for shell in sh bash; do ln -sf "../usr/local/bin/$image" "$out/$image/bin/$shell"; done
  fi
done

# With this file, OUT is a build context that needs neither the compiler nor a registry.
{
  printf 'FROM scratch AS build\nCOPY . /out\n\n'
  sed -n '/^FROM scratch AS base$/,$p' "$(dirname "$0")/../Dockerfile"
} >"$out/Dockerfile"
