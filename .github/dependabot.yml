# The clients in tests/ keep their versions on purpose. tests/tools.sh is updated by hand, and the
# Dockerfile's compiler together with rust-toolchain.toml.
version: 2
updates:
- package-ecosystem: cargo
  directory: /
  schedule: {interval: weekly}
  groups:
    kubernetes: {patterns: ["kube*", k8s-openapi]}
    others: {update-types: [minor, patch]}
- package-ecosystem: github-actions
  directory: /
  schedule: {interval: monthly}
  groups:
    actions: {patterns: ["*"]}
- package-ecosystem: gomod
  directory: /tests/e2e/cluster
  schedule: {interval: monthly}
  groups:
    kubernetes: {patterns: ["*"]}
