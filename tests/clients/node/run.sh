#!/usr/bin/env bash
# The Node client of the npm package `ali-ons` with a running cluster.
#
#   run.sh FOLDER             fetches the package into FOLDER, if it is not there
#   run.sh FOLDER NAMESRV     and runs the scenarios
set -euo pipefail
here=$(dirname "$0") folder=$1/node-clients
cmp -s "$here/package-lock.json" "$folder/installed-lock.json" || {
  mkdir -p "$folder"
  cp "$here/package.json" "$here/package-lock.json" "$folder"
  npm ci --silent --no-audit --no-fund --prefix "$folder"
  cp "$here/package-lock.json" "$folder/installed-lock.json"
}
[ $# -gt 1 ] || exit 0
NODE_PATH=$folder/node_modules exec node "$here/main.js" "$2"
