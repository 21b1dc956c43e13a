# The same stages as in ./test.sh, spread over several machines.
name: ci
on:
  push: {branches: [main]}
  pull_request:
  workflow_dispatch:
permissions: {contents: read}
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
env:
  CARGO_TERM_COLOR: always
  CARGO_TARGET_DIR: ${{ github.workspace }}/target   # rust-cache expects it here

jobs:
  lint:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v4
    - uses: Swatinem/rust-cache@v2
    - run: ./test.sh lint
    - uses: EmbarkStudios/cargo-deny-action@v2
    - name: chart
      run: |
        helm lint charts/rocketcluster-operator
        helm template x charts/rocketcluster-operator >/dev/null
        helm template x charts/rocketcluster-operator --set podMonitor.enabled=true,serviceMonitor.enabled=true,prometheusRule.enabled=true,dashboards.enabled=true >/dev/null
        ! helm template x charts/rocketcluster-operator --set replicas=0 >/dev/null 2>&1

  # Fuzzes each decoder for half a minute, which finds regressions. For longer runs see tests/fuzz/README.md.
  fuzz:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v4
    - run: rustup toolchain install nightly --profile minimal
    - uses: taiki-e/install-action@v2
      with: {tool: cargo-fuzz}
    - run: for target in $(cargo +nightly fuzz list); do cargo +nightly fuzz run "$target" -- -max_total_time=30; done

  unit:
    strategy:
      fail-fast: false
      matrix: {os: [ubuntu-24.04, macos-15]}
    runs-on: ${{ matrix.os }}
    steps:
    - uses: actions/checkout@v4
    - uses: Swatinem/rust-cache@v2
    - run: ./test.sh unit

  # The README's run command. macOS has only one loopback address, so the pods get different ports there.
  laptop:
    strategy:
      fail-fast: false
      matrix: {os: [ubuntu-24.04, macos-15]}
    runs-on: ${{ matrix.os }}
    steps:
    - uses: actions/checkout@v4
    - uses: Swatinem/rust-cache@v2
    - run: cargo build --profile quick --locked -p rocketctl
    - name: up, first messages, down
      run: |
        PATH=$CARGO_TARGET_DIR/quick:$PATH
        rocketctl up -f examples/multi-master.yaml >up.log 2>&1 & up=$!
        for _ in $(seq 120); do rocketctl send --topic hello --body first --count 3 && break; kill -0 $up; sleep 0.5; done
        rocketctl consume --topic hello --group me --from-first --count 3
        rocketctl status
        kill -INT $up; wait $up
    - if: failure()
      run: cat up.log
    # Kills and disturbs the operator at random. A failure names the seed that repeats it.
    - if: matrix.os == 'ubuntu-24.04'
      run: RUNS=3000 SEEDS=50 CRASH_AT_EVERY_WRITE=1 cargo test --profile quick --locked -p operator --lib -- any_ may_die

  clients:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v4
    - uses: actions/setup-java@v4
      with: {distribution: temurin, java-version: "17", cache: maven}
    - uses: actions/setup-go@v5
      with: {go-version: stable, cache-dependency-path: "tests/**/go.sum"}
    - uses: Swatinem/rust-cache@v2
      with: {key: static}
    - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends valgrind strace
    - run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
    - run: ./test.sh disk cost clients

  # Runs tests/e2e with kind instead of the cluster that run.sh starts. Only the scenario with a power cut needs that cluster.
  e2e-kind:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v4
    - uses: actions/setup-java@v4
      with: {distribution: temurin, java-version: "17", cache: maven}
    - uses: actions/setup-go@v5
      with: {go-version: stable, cache-dependency-path: "tests/e2e/clients/go/go.sum"}
    - uses: Swatinem/rust-cache@v2
      with: {key: static}
    - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends buildah
    - name: cluster
      run: |
        printf 'kind: Cluster\napiVersion: kind.x-k8s.io/v1alpha4\nnodes: [{role: control-plane}, {role: worker}, {role: worker}]\n' >kind.yaml
        kind create cluster --config kind.yaml --kubeconfig "$PWD/kubeconfig" --wait 120s
    - run: ./test.sh e2e
      env:
        E2E_KUBECONFIG: ${{ github.workspace }}/kubeconfig
        E2E_LOAD: kind load image-archive

  # The same tests on the cluster that run.sh starts, with the power cut. It works on machines with cgroup v1 or hybrid. These machines have only v2,
  # where it has not been tested yet, so a failure here does not fail the workflow.
  e2e-own:
    runs-on: ubuntu-24.04
    continue-on-error: true
    steps:
    - uses: actions/checkout@v4
    - uses: actions/setup-java@v4
      with: {distribution: temurin, java-version: "17", cache: maven}
    - uses: actions/setup-go@v5
      with: {go-version: stable, cache: false}
    - uses: Swatinem/rust-cache@v2
      with: {key: static}
    - uses: actions/cache@v4   # the binaries of Kubernetes, which take ten minutes to compile; the key is a hash of their sources
      with:
        path: ~/.cache/rocketcluster/k8s-*
        key: k8s-${{ runner.os }}-${{ hashFiles('tests/e2e/cluster/**/go.*', 'tests/e2e/cluster/*.go', 'tests/e2e/cluster/build.sh') }}
    - run: sudo -E env "PATH=$PATH" ROCKETCLUSTER_CACHE="$HOME/.cache/rocketcluster" ./test.sh e2e
    - if: always()
      run: sudo chown -R "$USER" ~/.cache target
