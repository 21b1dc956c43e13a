#!/usr/bin/env bash
# Checks the release rules that general workflow linters do not know: only what the jobs
# `build` and `package` have made is tested, signed and deployed.
#
# Every job of a run can upload an artifact with any name, or fill a cache. Only the outputs of a job
# cannot be written by other jobs.
# shellcheck disable=SC2016 # ${{ }} belongs to the workflow
set -euo pipefail
cd "$(dirname "$0")/.."
. tests/tools.sh
use_tools yq

status=0
fail() { echo "error: $*" >&2; status=1; }
query() { yq "$1" .github/workflows/release.yml; }
steps_using() { echo ".jobs.$1.steps[] | select(.uses // \"\" | test(\"^actions/$2@\"))"; } # JOB ACTION

# Prints the inputs of each download of a job on one line, except those that only set its destination.
downloads_of() {
  query "$(steps_using "$1" download-artifact) | .with // {} | del(.path) | sort_keys(.) | to_json(0)"
}

# Prints the only acceptable download of each artifact that `build` and `package` have made. Without an
# id, the action would take all artifacts of the run. With several ids, it would skip missing ones.
trusted_downloads() {
  local job output
  for job in build package; do
    for output in $(query ".jobs.$job.outputs // {} | keys | .[]"); do
      printf '{"artifact-ids":"${{ needs.%s.outputs.%s || %s }}","digest-mismatch":"error"}\n' \
        "$job" "$output" "'missing'"
    done
  done
}

check_outputs() {
  local platform expected
  for platform in $(query '.jobs.build.strategy.matrix.include[].platform'); do
    expected="\${{ matrix.platform == '$platform' && steps.upload.outputs.artifact-id || '' }}"
    [ "$(query ".jobs.build.outputs.$platform")" = "$expected" ] ||
      fail "build needs the output $platform: $expected"
  done

  expected='${{ steps.upload.outputs.artifact-id }}'
  [ "$(query '.jobs.package.outputs.dist')" = "$expected" ] || fail "package needs the output dist: $expected"
}

check_downloads() {
  local job download trusted
  trusted=$(trusted_downloads)
  for job in $(query '.jobs | keys | .[]'); do
    while read -r download; do
      grep -qFx -- "$download" <<<"$trusted" ||
        fail "$job must download one artifact of build or package at a time, by its id, not with $download"
    done < <(downloads_of "$job" | grep .)
  done

  [ "$(downloads_of publish | grep . | sort)" = "$(sort <<<"$trusted")" ] ||
    fail "publish must download each output of build and package"
}

# deploy-pages can only find an artifact by its name, so the same job has to upload it.
check_site() {
  local uploaded deployed
  uploaded=$(query "$(steps_using site upload-pages-artifact) | .with.name")
  deployed=$(query "$(steps_using site deploy-pages) | .with.artifact_name")
  [ "$uploaded" = "$deployed" ] || fail "site must upload the artifact that it deploys"
}

# Other actions may restore a cache, or install a tool that is not pinned by its hash.
allow_actions() { # JOB ACTION...
  local job=$1 action
  for action in $(query ".jobs.$job.steps[].uses | select(. != null)"); do
    [[ " ${*:2} " = *" ${action%@*} "* ]] || fail "$job must not use ${action%@*}"
  done
}

check_permissions() {
  local writers
  writers=$(yq '(select((.permissions | to_json(0)) != "{\"contents\":\"read\"}") | .name),
    (.jobs[] | select(has("permissions")) | key)' --no-doc .github/workflows/* | xargs)
  [ "$writers" = "publish site" ] || fail "only publish and site may have more than contents: read, not: $writers"
}

# Checks that each action has a comment with its version, for readers and Dependabot. zizmor checks
# that the actions are pinned.
check_version_comments() {
  ! grep -rnE '^[ -]*uses:' .github | grep -vE 'uses: (\./|[^ ]+@[0-9a-f]{40} # v[0-9]+\.[0-9]+\.[0-9]+$)' >&2 ||
    fail "the actions above need a commit and its version: OWNER/NAME@SHA # vX.Y.Z"
}

check_outputs
check_downloads
check_site
allow_actions build actions/checkout actions/upload-artifact
allow_actions package actions/checkout actions/upload-artifact
allow_actions publish actions/checkout actions/download-artifact docker/login-action
allow_actions site actions/download-artifact actions/upload-pages-artifact actions/deploy-pages
check_permissions
check_version_comments
exit $status
