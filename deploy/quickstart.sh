#!/usr/bin/env bash
set -euo pipefail
usage() {
  cat <<'USAGE'
From a clone to a Ready cluster: builds the images, loads or pushes them, installs the operator,
applies a RocketCluster, and sends and reads a first message. Run it again to upgrade.

Usage: deploy/quickstart.sh (--kind NAME | --push REPOSITORY | --load COMMAND) [OPTION...]

  --kind NAME            use this kind cluster; it is created if it does not exist
  --push REPOSITORY      use the current context; push REPOSITORY/operator and the other images
  --load COMMAND         use the current context; run COMMAND ARCHIVE for each image

  -f, --file FILE        manifest with one RocketCluster (default: examples/single-master.yaml)
  -n, --namespace NAME   its namespace (default: rocketcluster-demo)
  --set KEY=VALUE        a value of the Helm chart; may be repeated
  --tag TAG              tag of the images (default: the commit, and the time if files have changed)
  --timeout SECONDS      limit of each wait (default: 300)

Needs kubectl, Helm 3.14 or newer, and either Docker with BuildKit or, on Linux, Rust and buildah. If
ROCKETCLUSTER_BIN names a directory with static builds of the programs, buildah packages those.
USAGE
}

root=$(cd "$(dirname "$0")/.." && pwd)
images=(operator mqnamesrv mqbroker rocketctl)
delivery='' destination='' values='' timeout=300 current_step=''
file=$root/examples/single-master.yaml namespace=rocketcluster-demo
export REPOSITORY=${REPOSITORY:-localhost/rocketcluster} TAG=''
export DOCKER_BUILDKIT=1 # Docker before 23, or without buildx, would otherwise use its legacy builder

fail() { echo "error: $*" >&2; exit 1; }
step() { current_step=$1; echo "==> $1"; }
need() {
  for program; do command -v "$program" >/dev/null || fail "$program is not installed"; done
}
kube() { kubectl --context "$context" --namespace "$namespace" "$@"; }

parse_arguments() {
  while [ $# -gt 0 ]; do
    case $1 in
      -h | --help) usage; exit ;;
      --kind | --push | --load)
        [ -z "$delivery" ] || fail "$1 and --$delivery exclude each other"
        delivery=${1#--} destination=${2:-} ;;
      -f | --file) file=${2:-} ;;
      -n | --namespace) namespace=${2:-} ;;
      --set) values+=,${2:-} ;;
      --tag) TAG=${2:-} ;;
      --timeout) timeout=${2:-} ;;
      *) fail "unknown argument $1 (see --help)" ;;
    esac
    [ -n "${2:-}" ] || fail "$1 needs a value"
    shift 2
  done
  [ -n "$delivery" ] || { usage >&2; fail "choose --kind, --push or --load"; }
  [ "$delivery" != push ] || REPOSITORY=${destination%/}
  [[ $timeout =~ ^[1-9][0-9]*$ ]] || fail "--timeout needs a number of seconds"
  [ -f "$file" ] || fail "$file does not exist"
  [ "$(grep -cE '^kind: *"?RocketCluster' "$file")" = 1 ] ||
    fail "$file must contain exactly one RocketCluster"
  # Nodes do not pull a tag twice, so changed sources need a new tag.
  if [ -z "$TAG" ]; then
    TAG=dev-$(git -C "$root" describe --always --dirty 2>/dev/null || echo dirty)
    TAG=${TAG/dirty/$(date +%s)}
  fi
}

check_tools() {
  need kubectl helm
  [[ $(helm upgrade --help) = *reset-then-reuse-values* ]] || fail "Helm 3.14 or newer is needed"
  [ "$delivery" != load ] || need "${destination%% *}"
  builder=buildah
  if [ -n "${ROCKETCLUSTER_BIN:-}" ]; then
    need buildah readelf strip
  elif docker info >/dev/null 2>&1 && docker build --help >/dev/null 2>&1; then
    builder=docker
  elif [ "$(uname -s)" = Linux ] && command -v buildah >/dev/null; then
    need cargo readelf strip
  else
    fail "cannot build images: start Docker and install its buildx plugin or, on Linux, install buildah"
  fi
}

# Checks Kubernetes before the build, so that a problem shows at once and not after minutes.
check_kubernetes() {
  if [ "$delivery" = kind ]; then
    need kind
    if kind get clusters | grep -Fx "$destination" >/dev/null; then
      kind export kubeconfig --name "$destination"
    else
      kind create cluster --name "$destination" --wait "${timeout}s"
    fi
  fi
  context=$(kubectl config current-context 2>/dev/null) ||
    fail "kubectl has no current context: set KUBECONFIG, or use --kind NAME"
  step "checking the context $context"
  kube get --raw /version --request-timeout 60s >/dev/null || fail "$context is not reachable"
  kube auth can-i create customresourcedefinitions --all-namespaces --quiet ||
    fail "you may not create CustomResourceDefinitions in $context"
  grep -q storageClassName "$file" || [[ $(kube get storageclass) = *'(default)'* ]] ||
    fail "$context has no default StorageClass: set storage.storageClassName in $file"
  local arch nodes
  arch=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
  [ "$builder" != docker ] || arch=${DOCKER_DEFAULT_PLATFORM:-$arch}
  nodes=$(kube get nodes --selector "kubernetes.io/arch=${arch#linux/}" --output name)
  [ -n "$nodes" ] ||
    fail "no node can run images for $arch: build elsewhere, or set DOCKER_DEFAULT_PLATFORM"
}

build_images() {
  step "building $REPOSITORY/*:$TAG with $builder"
  if [ "$builder" = buildah ]; then
    "$root/deploy/images.sh" "$work"
    return
  fi
  for image in "${images[@]}"; do
    docker build --target "$image" --tag "$REPOSITORY/$image:$TAG" "$root"
    docker save --output "$work/$image.tar" "$REPOSITORY/$image:$TAG"
  done
}

deliver_images() {
  step "delivering the images: $delivery $destination"
  local buildah=(buildah --storage-driver vfs --root "$work/storage" --runroot "$work/run")
  for image in "${images[@]}"; do
    case $delivery-$builder in
      kind-*) kind load image-archive --name "$destination" "$work/$image.tar" ;;
      load-*) $destination "$work/$image.tar" ;;
      push-docker) docker push "$REPOSITORY/$image:$TAG" ;;
      push-buildah)
        id=$("${buildah[@]}" pull --quiet "docker-archive:$work/$image.tar")
        "${buildah[@]}" push --quiet "$id" "docker://$REPOSITORY/$image:$TAG"
        "${buildah[@]}" rmi "$id" >/dev/null ;;
    esac
  done
}

diagnose() { # NAMESPACE MESSAGE
  kube get pods,persistentvolumeclaims --namespace "$1" >&2 || true
  kube events --types Warning --namespace "$1" | tail -n 10 >&2 || true
  fail "$2"
}

install_operator() {
  step "installing the operator in rocketcluster-system"
  helm upgrade --install rocketcluster "$root/charts/rocketcluster-operator" \
    --kube-context "$context" --namespace rocketcluster-system --create-namespace \
    --reset-then-reuse-values --set "image.repository=$REPOSITORY$values" \
    --set-string "image.tag=$TAG" --wait --timeout "${timeout}s" >/dev/null ||
    diagnose rocketcluster-system "the operator did not start"
}

apply_cluster() {
  step "applying $file in $namespace"
  kube get namespace "$namespace" >/dev/null 2>&1 || kube create namespace "$namespace"
  cluster=$(kube apply --filename "$file" --output name | sed -n 's|^rocketcluster\..*/||p')
  local deadline=$((SECONDS + timeout)) message previous=''
  until kube wait "rocketcluster/$cluster" --for condition=Ready --timeout 5s >/dev/null 2>&1; do
    message=$(cluster_field '.status.conditions[?(@.type=="Ready")].message')
    [ "$message" = "$previous" ] || echo "waiting: $message"
    previous=$message
    [ $SECONDS -lt $deadline ] || diagnose "$namespace" "$cluster is not Ready after $timeout s"
  done
  kube get "rocketcluster/$cluster"
}

cluster_field() { kube get "rocketcluster/$cluster" --output "jsonpath={$1}"; }

# Runs rocketctl in a pod, as the cluster's administrator if it has users.
rocketctl() {
  local pod phase tls_secret pull_secrets deadline=$((SECONDS + timeout))
  [ -z "$(cluster_field .spec.security.tls)" ] || set -- "$@" --tls-dir /tls
  tls_secret=$(cluster_field .spec.security.tls.secretRef.name)
  pull_secrets=$(kube get pod "$cluster-namesrv-0" --output 'jsonpath={.spec.imagePullSecrets}')
  pod=$(kube create --filename - --output name <<POD
apiVersion: v1
kind: Pod
metadata: {generateName: rocketctl-}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  imagePullSecrets: $pull_secrets
  securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  volumes: [{name: tls, secret: {secretName: ${tls_secret:-$cluster-rocketmq-tls}, optional: true}}]
  containers:
  - name: rocketctl
    image: $REPOSITORY/rocketctl:$TAG
    args: [$(printf '"%s", ' "$@") --namesrv, "$cluster-namesrv:9876"]
    env:
    - name: ROCKETMQ_ACCESS_KEY
      valueFrom: {secretKeyRef: {name: $cluster-rocketmq-admin, key: username, optional: true}}
    - name: ROCKETMQ_SECRET_KEY
      valueFrom: {secretKeyRef: {name: $cluster-rocketmq-admin, key: password, optional: true}}
    volumeMounts: [{name: tls, mountPath: /tls}]
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
POD
  ) || fail "cannot create a pod for rocketctl"
  until phase=$(kube get "$pod" --output 'jsonpath={.status.phase}')
    [[ $phase =~ Succeeded|Failed ]]; do
    [ $SECONDS -lt $deadline ] || diagnose "$namespace" "$pod has not ended after $timeout s"
    sleep 1
  done
  kube logs "$pod"
  kube delete "$pod" --wait=false >/dev/null
  [ "$phase" = Succeeded ]
}

send_and_consume() {
  rocketctl topic create hello &&
    rocketctl send --topic hello --body "$1" &&
    rocketctl consume --topic hello --from-first >"$work/consumed" &&
    grep -F "$1" "$work/consumed"
}

first_message() {
  step "sending and reading a first message"
  # Retry, because Services and DNS lag a moment behind a Ready cluster, and an upgrade restarts its pods.
  local deadline=$((SECONDS + timeout))
  until send_and_consume "first message at $(date +%T)"; do
    [ $SECONDS -lt $deadline ] || diagnose "$namespace" "no message came back in $timeout s"
    echo "trying again"
  done
}

finish() {
  local code=$?
  [ $code = 0 ] || [ -z "$current_step" ] || echo "failed while $current_step" >&2
  rm -rf "$work"
}

parse_arguments "$@"
check_tools
work=$(mktemp -d)
trap finish EXIT
check_kubernetes
build_images
deliver_images
install_operator
apply_cluster
first_message
cat <<DONE

$cluster is Ready. Name server for applications in Kubernetes: $cluster-namesrv.$namespace:9876
To remove the cluster (its volumes stay by default) and the operator:
  kubectl delete --namespace $namespace --filename $file
  helm uninstall --namespace rocketcluster-system rocketcluster
DONE
