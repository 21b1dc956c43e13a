#!/usr/bin/env bash
# tests/containers/install.sh: installs Docker, Compose and buildah if they are missing, and builds a
# program around each Testcontainers snippet of the documentation, in $ROCKETCLUSTER_CACHE/containers.
set -euo pipefail
cd "$(dirname "$0")"
. ../tools.sh
out=$ROCKETCLUSTER_CACHE/containers
mkdir -p "$out"

packages=()
command -v buildah >/dev/null || packages+=(buildah)
if ! docker version >/dev/null 2>&1; then
  command -v dockerd >/dev/null || packages+=(docker.io)
  command -v iptables >/dev/null || packages+=(iptables)
  command -v ip >/dev/null || packages+=(iproute2)
fi
if [ ${#packages[@]} -gt 0 ]; then
  echo "installing ${packages[*]}"
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends \
    -o DPkg::Lock::Timeout=300 "${packages[@]}" >/dev/null
fi
use_tools docker-compose

build() { # LANGUAGE FILE COMMAND...: puts the snippet into FILE, and runs COMMAND unless nothing has changed
  local directory=$out/$1 snippet stamp
  snippet=$(sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/{/^\`\`\`/!p}" ../../docs/application-tests.md)
  [ -n "$snippet" ] || { echo "error: docs/application-tests.md has no snippet in $1" >&2; exit 1; }
  stamp=$(cat install.sh "$1"/* - <<<"$snippet" | sha256sum)
  [ "$(cat "$directory/stamp" 2>/dev/null)" != "$stamp" ] || return 0
  echo "building the Testcontainers snippet in $1"
  rm -rf "$directory"
  cp -R "$1" "$directory"
  sed -e '/SNIPPET$/{r /dev/stdin' -e 'd}' "$1/$2" <<<"$snippet" >"$directory/$2"
  (cd "$directory" && "${@:3}")
  echo "$stamp" >"$directory/stamp"
}

build java Snippet.java mvn -q -B org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies -DoutputDirectory=lib
build go snippet_test.go go_static test -c -vet=off -o snippet .
build python snippet.py python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
  --target lib --requirement requirements.txt
