# The same stages as in ./test.sh, spread over several machines.
name: ci
on:
  push: {branches: [main]}
  pull_request:
  workflow_dispatch:
  workflow_call:
permissions: {contents: read}
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
env:
  CARGO_TERM_COLOR: always
  CARGO_TARGET_DIR: ${{ github.workspace }}/target   # rust-cache expects it here

jobs:
  lint:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      with: {persist-credentials: false}
    - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
    - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
    - run: sudo apt-get update   # tests/alerts/run.sh downloads a package
    - run: ./test.sh lint
    - run: deploy/release.sh chart sbom site checksums
      env: {REPOSITORY: registry.example.org/rocketcluster}

  # Half a minute for each decoder finds regressions. For longer runs see tests/fuzz/README.md.
  fuzz:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      with: {persist-credentials: false}
    - run: rustup toolchain install nightly --profile minimal
    - uses: taiki-e/install-action@ba47c86ac325773530516bb756137ac718732518 # v2.86.5
      with: {tool: cargo-fuzz}
    # The prebuilt cargo-fuzz would choose musl, for which there is no sanitizer.
    - run: |
        targets=$(cargo +nightly fuzz list --fuzz-dir tests/fuzz)
        for target in $targets; do
          cargo +nightly fuzz run --fuzz-dir tests/fuzz --target x86_64-unknown-linux-gnu \
            "$target" -- -max_total_time=30
        done
      env: {CARGO_PROFILE_RELEASE_LTO: "false"}

  test:
    strategy:
      fail-fast: false
      matrix: {os: [ubuntu-24.04, macos-15]}
    runs-on: ${{ matrix.os }}
    steps:
    - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      with: {persist-credentials: false}
    - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
    - run: ./test.sh unit seeds

  # The README's first command. macOS has one loopback address, so the pods get different ports.
  laptop:
    strategy:
      fail-fast: false
      matrix: {os: [ubuntu-24.04, macos-15]}
    runs-on: ${{ matrix.os }}
    steps:
    - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      with: {persist-credentials: false}
    - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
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
      run: |
        run=(cargo test --profile system --locked -p operator --lib --)
        SIMULATION_SEEDS=0..3000 "${run[@]}" any_run_
        SIMULATION_SEEDS=0..50 CRASH_AT_EVERY_WRITE=1 "${run[@]}" any_ may_die --skip any_run_

  clients:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      with: {persist-credentials: false}
    - uses: actions/setup-java@cf277c60eb25467037889841efdb72551f06f6c3 # v4.9.1
      with: {distribution: temurin, java-version: "25", cache: maven}
    - uses: actions/setup-go@40f1582b2485089dde7abd97c1529aa768e1baff # v5.6.0
      with: {go-version: "1.27", cache-dependency-path: "tests/**/go.sum"}
    - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      with: {key: static}
    - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
    - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends valgrind strace buildah
    - run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
    - run: ./test.sh disk cost clients containers health

  # The Dockerfile's first stage, then the README's command for Kubernetes.
  quickstart:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      with: {persist-credentials: false}
    - run: docker build --target build .
    - run: deploy/quickstart.sh --kind rocketcluster

  # On kind, the scenarios that control a node or expand a volume are ignored.
  e2e-kind:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      with: {persist-credentials: false}
    - uses: actions/setup-java@cf277c60eb25467037889841efdb72551f06f6c3 # v4.9.1
      with: {distribution: temurin, java-version: "25", cache: maven}
    - uses: actions/setup-go@40f1582b2485089dde7abd97c1529aa768e1baff # v5.6.0
      with: {go-version: "1.27", cache-dependency-path: "tests/e2e/clients/go/go.sum"}
    - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      with: {key: static}
    - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
    - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends buildah
    - name: cluster
      run: |
        printf 'kind: Cluster\napiVersion: kind.x-k8s.io/v1alpha4\nnodes: [{role: control-plane}, {role: worker}, {role: worker}, {role: worker}]\n' >kind.yaml
        kind create cluster --config kind.yaml --kubeconfig "$PWD/kubeconfig" --wait 120s
    - run: ./test.sh e2e
      env:
        E2E_KUBECONFIG: ${{ github.workspace }}/kubeconfig
        E2E_LOAD: kind load image-archive
