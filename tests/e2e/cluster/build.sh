#!/bin/bash
# Fills $BIN, unless it is complete: links to the programs that tests/tools.sh pins, and our volume
# provisioner, which is compiled.
set -e
. "$(dirname "$0")/env.sh"
. "$here/../../tools.sh"
programs=(etcd coredns kube-{apiserver,controller-manager,scheduler,proxy} kubelet kubectl helm)
[ -e "$BIN/.complete" ] || rm -rf "$cache"/k8s-* # unfinished or outdated
use_tools "${programs[@]}"
if [ ! -e "$BIN/.complete" ]; then
  mkdir -p "$BIN"
  for program in "${programs[@]}"; do ln -sf "$(command -v "$program")" "$BIN/$program"; done
  (cd "$here" && go_static build -o "$BIN/volumes" .)
  touch "$BIN/.complete"
fi
echo "$BIN"
