#!/usr/bin/env bash
# The Node client of 5.x, which speaks gRPC, from the npm package `rocketmq-client-nodejs`, with running brokers.
#
#   run.sh FOLDER                                fetches the package into FOLDER, if it is not there
#   run.sh FOLDER HOST:PORT:GRPCPORT…            and runs the scenarios with these brokers
set -euo pipefail
here=$(dirname "$0") folder=$1/grpc-node-clients
cmp -s "$here/package-lock.json" "$folder/installed-lock.json" || {
  mkdir -p "$folder"
  cp "$here/package.json" "$here/package-lock.json" "$folder"
  npm ci --silent --no-audit --no-fund --prefix "$folder"
  cp "$here/package-lock.json" "$folder/installed-lock.json"
}
[ $# -gt 1 ] || exit 0
shift
NODE_PATH=$folder/node_modules exec node "$here/main.js" "$@"
