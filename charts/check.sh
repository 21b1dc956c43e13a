#!/usr/bin/env bash
# charts/check.sh: checks that the chart passes the linter, renders with all options, refuses invalid values, and that deploy/operator.yaml is up to date. Needs helm.
set -euo pipefail
cd "$(dirname "$0")"
chart=rocketcluster-operator
helm lint --strict "$chart" >/dev/null || { helm lint --strict "$chart" >&2; exit 1; }

shapes=(
  ""
  "--set replicas=2,podDisruptionBudget.enabled=true,networkPolicy.enabled=true"
  "--set crds.install=false,aggregatedRoles.create=false"
  "--set watchNamespaces={a,b} --set serviceAccount.create=false,serviceAccount.name=mine"
  "--set serviceMonitor.enabled=true,serviceMonitor.labels.release=prometheus --set imagePullSecrets[0].name=s --set podLabels.a=b,podAnnotations.c=d"
)
for shape in "${shapes[@]}"; do
  # shellcheck disable=SC2086 # several arguments
  rendered=$(helm template x "$chart" $shape)
  for forbidden in pods/exec secrets 'resources: \["\*"\]' 'verbs: \["\*"\]'; do
    if grep -q "$forbidden" <<<"$rendered"; then echo "the chart asks for $forbidden ($shape)" >&2; exit 1; fi
  done
done

for bad in replicas=0 replicas=x image.pullPolicy=Sometimes image.repository= unknown=1 'watchNamespaces={A_b}' log.format=xml image.digest=latest; do
  if helm template x "$chart" --set "$bad" >/dev/null 2>&1; then echo "the chart accepts $bad" >&2; exit 1; fi
done

expect() { # expect has|lacks TEXT ARGUMENT...: whether the chart renders this text with these arguments
  local wanted=$1 text=$2 rendered found=lacks; shift 2
  rendered=$(helm template x "$chart" --set crds.install=false "$@")
  if grep -qF -- "$text" <<<"$rendered"; then found=has; fi
  [ "$found" = "$wanted" ] || { echo "the chart $found '$text' ($*)" >&2; exit 1; }
}
digest=sha256:$(printf '%064d' 1)
expect has 'runAsUser: 65532'
expect lacks runAsUser --set clusters.userId=0
expect has 'runAsUser: 1234' --set podSecurityContext.runAsUser=1234
expect has "/operator:1@$digest" --set-string "image.tag=1,image.digest=$digest"
expect lacks x-rocketcluster-operator --set fullnameOverride=mq
expect has 'name: x-mq' --set nameOverride=mq
expect has 'name: HTTPS_PROXY' --set 'extraEnv[0].name=HTTPS_PROXY,extraEnv[0].value=p'
expect has 'team: shop' --set commonLabels.team=shop
expect has 'port: 4317' --set 'networkPolicy.enabled=true,networkPolicy.egress.enabled=true,networkPolicy.egress.additionalRules[0].ports[0].port=4317'

# As a dependency of another chart, with a condition.
parent=$(mktemp -d)
trap 'rm -rf "$parent"' EXIT
mkdir "$parent/charts" && cp -R "$chart" "$parent/charts"
printf 'apiVersion: v2\nname: platform\nversion: 1.0.0\ndependencies: [{name: %s, version: "*", condition: %s.enabled}]\n' "$chart" "$chart" >"$parent/Chart.yaml"
child=$chart
chart=$parent expect has 'kind: Deployment' --set "$child.enabled=true"
chart=$parent expect lacks 'kind: Deployment' --set "$child.enabled=false"

verbs_for_secrets() { grep -A 1 'resources: \[secrets\]' | sed -n 's/ *#.*//; /verbs/p'; }
diff <(helm template x "$chart" --set clusters.security=true | verbs_for_secrets) <(verbs_for_secrets <../deploy/secrets-rbac.yaml) ||
  { echo "deploy/secrets-rbac.yaml and the chart allow different things" >&2; exit 1; }

../deploy/render.sh --check
