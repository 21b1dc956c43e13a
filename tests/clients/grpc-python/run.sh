#!/usr/bin/env bash
# The Python client of 5.x, which speaks gRPC, from the PyPI package `rocketmq-python-client`, with running brokers.
#
#   run.sh FOLDER                                fetches the package into FOLDER, if it is not there
#   run.sh FOLDER HOST:PORT:GRPCPORT…            and runs the scenarios with these brokers
set -euo pipefail
version=5.1.2 folder=$1/grpc-python-clients
[ -d "$folder/rocketmq_python_client-$version.dist-info" ] ||
  python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore --target "$folder" --constraint "$(dirname "$0")/constraints.txt" "rocketmq-python-client==$version"
[ $# -gt 1 ] || exit 0
shift
PYTHONPATH=$folder exec python3 "$(dirname "$0")/main.py" "$@"
