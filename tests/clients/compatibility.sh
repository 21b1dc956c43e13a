#!/usr/bin/env bash
# Checks the tables of docs/compatibility.md, or with UPDATE_DOCS=1 writes them. Their rows are in compatibility.txt.
#
#   compatibility.sh [DIR]     DIR has the results of run.sh: PART.result (passes or fails) and PART.out
#
# A part that has not run keeps its result, unless its version has changed.
set -euo pipefail
export LC_ALL=C
results=${1:+$(realpath "$1")}
cd "$(dirname "$0")"
page=../../docs/compatibility.md

version_of() { # version_of PART [FILE TEXT]
  local line=${1##*-}
  if [ -n "${2:-}" ]; then line=$(grep -m 1 -F -- "${2#* }" "${2%% *}") && line=${line#*"${2#* }"}; fi
  [[ $line =~ [0-9]+(\.[0-9]+){2,} ]] || { echo "compatibility.txt: no version for $1" >&2; return 1; }
  echo "${BASH_REMATCH[0]}"
}
result_of() { # result_of PART VERSION
  local result scenarios
  if [ -n "$results" ] && [ -e "$results/$1.result" ]; then
    result=$(cat "$results/$1.result")
    # Scenarios print "PASS name", perhaps with a duration. Those of mqadmin are too many to list.
    scenarios=$(sed -nE 's/^PASS ([A-Za-z0-9_-]+)( [0-9]+)?$/\1/p' "$results/$1.out" | sort -u | paste -sd ' ')
    [[ $result != passes || $1 = mqadmin-* || -z $scenarios ]] || result="passes: ${scenarios// /, }"
  else
    result=$(awk -F ' [|] ' -v part="\`$1\`" -v version="$2" '$3 == part && $2 == version { print $4 }' "$page")
  fi
  echo "${result:-not run}"
}
tables() {
  local line part client source limits version
  while read -r line; do
    case $line in
      '## '*) printf '\n%s\n\n| Client | Version | Test | Result | Limits |\n|---|---|---|---|---|\n' "$line" ;;
      '' | '#'*) ;;
      *)
        IFS='|' read -r part client source limits <<< "$(sed -E 's/ *[|] */|/g' <<< "$line")"
        version=$(version_of "$part" "$source") || return
        echo "| $client | $version | \`$part\` | $(result_of "$part" "$version") | ${limits:+$limits }|"
        ;;
    esac
  done < compatibility.txt
}

expected=$(sed '/^<!-- generated from here on/q' "$page" && tables)
if [ -n "${UPDATE_DOCS:-}" ]; then
  printf '%s\n' "$expected" > "$page"
elif ! diff "$page" - <<< "$expected"; then
  echo "FAIL docs/compatibility.md is outdated: run UPDATE_DOCS=1 tests/clients/run.sh with the parts that differ"
  exit 1
fi
