# Security advisories appear without a commit, so they are also checked every week.
name: advisories
on:
  schedule: [{cron: "17 5 * * 1"}]
  pull_request: {paths: [Cargo.lock, deny.toml]}
  workflow_call:
permissions: {contents: read}

jobs:
  advisories:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v4
    - uses: mamba-org/setup-micromamba@v2
    - run: . tests/tools.sh && use_tools cargo-deny && cargo deny --locked check advisories
