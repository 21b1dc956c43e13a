#!/usr/bin/env bash
# Checks the chart, the shell scripts, the workflows, the book, and the licences and sources of dependencies.
# Missing tools are installed into $ROCKETCLUSTER_CACHE (see tests/tools.sh).
set -euo pipefail
cd "$(dirname "$0")/.."
. tests/tools.sh
use_tools helm shellcheck actionlint zizmor cargo-deny mdbook

status=0
check() { # NAME COMMAND...
  if "${@:2}"; then echo "ok   $1"; else echo "FAIL $1"; status=1; fi
}

check chart charts/check.sh
check 'target directory' tests/target-dir.sh
check 'interrupted runs' tests/interruption.sh
check shellcheck find . \( -name target -o -name node_modules -o -name .git \) -prune -o \
  \( -name '*.sh' -o -path ./.ci/run \) \
  -exec shellcheck --severity warning --external-sources --source-path SCRIPTDIR {} +
check actionlint actionlint .github/workflows/*.yml
check zizmor zizmor --offline --quiet --strict-collection .
check 'what a release signs' tests/workflows.sh
site=$(mktemp -d)
trap 'rm -rf "$site"' EXIT
builds_without_warnings() { { mdbook build docs --dest-dir "$site" 2>&1 || echo ERROR; } | { ! grep -E 'WARN|ERROR'; }; }
check book builds_without_warnings
# Advisories need the network and change without a commit, so .github/workflows/advisories.yml checks them instead.
check 'cargo deny' cargo deny --locked check --allow duplicate --allow license-not-encountered \
  bans licenses sources
exit $status
