#!/usr/bin/env bash
# Checks the alert rules and runs their tests with promtool: the installed one, or that of the distribution's package, which is unpacked in the cache.
# With --path, only prints where promtool is.
set -euo pipefail
cd "$(dirname "$0")/../.."
cache=${ROCKETCLUSTER_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/rocketcluster}
promtool=$(command -v promtool || echo "$cache/prometheus/usr/bin/promtool")
if [ ! -x "$promtool" ]; then
  mkdir -p "$cache"
  fresh=$(mktemp -d "$cache/prometheus.XXXXXX")
  trap 'rm -rf "$fresh"' EXIT
  ( cd "$fresh"
    apt-get download -q prometheus >&2 2>/dev/null || { apt-get update -q >/dev/null; apt-get download -q prometheus >&2; }
    dpkg-deb -x prometheus_*.deb . )
  mkdir -p "$cache/prometheus/usr/bin"
  mv "$fresh/usr/bin/promtool" "$promtool"
fi
[ "${1:-}" != --path ] || { echo "$promtool"; exit; }
"$promtool" check rules charts/rocketcluster-operator/files/monitoring/*.yaml
"$promtool" test rules tests/alerts/alerts.yaml
