#!/usr/bin/env bash
# tests/archive.sh ARCHIVE: runs the commands of the README's section "On this computer" with the
# programs of a release. They run in a root directory that has nothing else: no Rust, no libc, no shell.
# Needs Linux, `ip`, and root or user namespaces.
set -euo pipefail
self=$(readlink -f "$0") archive=$(readlink -f "$1")
cd "${self%/*}/.."

# Use separate Linux namespaces, so that the servers find their ports free and exit with this script.
if [ $$ != 1 ]; then
  root=$(mktemp -d)
  trap 'rm -rf "$root"' EXIT
  isolated=(unshare --mount --net --pid --fork --kill-child)
  [ "$(id -u)" = 0 ] || isolated+=(--map-root-user)
  "${isolated[@]}" "$self" "$archive" "$root"
  exit
fi

root=$2
PATH=$PATH:/usr/sbin:/sbin
mkdir "$root"/{bin,dev,home,proc,tmp}
tar -xzf "$archive" -C "$root/bin" --strip-components 1 --no-same-owner
cp -R examples "$root"
mount -t proc proc "$root/proc"
for device in null urandom; do
  touch "$root/dev/$device"
  mount --bind "/dev/$device" "$root/dev/$device"
done
ip link set lo up

chroot=$(command -v chroot)
inside() {
  echo "\$ $*"
  timeout 300 env -i HOME=/home PATH=/bin "$chroot" "$root" "$@" </dev/null
}
rocketctl() { inside rocketctl "$@"; }

inside mqnamesrv --version
inside mqbroker --version
# The first command stays in the foreground, and so does the console.
commands=$(sed -n '/^## On this computer$/,/^## /p' README.md |
  sed -n -e 's/^cargo run .* -- up /rocketctl up -d /' -e '/^rocketctl console/d' -e '/^rocketctl /p')
[[ $commands = 'rocketctl up '*'rocketctl consume '* ]] ||
  { echo "error: README.md has other commands than $0 expects" >&2; exit 1; }
eval "$commands"
