# Runs the steps of deploy/release.sh. CONTRIBUTING.md lists the settings that the repository needs.
name: release
on:
  push: {tags: ["v*"]}
permissions: {contents: read}
env:
  REGISTRY: ${{ vars.REGISTRY }}
  REPOSITORY: ${{ vars.REGISTRY }}/${{ github.repository }}
  RELEASE_TAG: ${{ github.ref_name }}
  DIST: dist

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
    - uses: actions/checkout@v4
    - run: deploy/release.sh check notes

  ci:
    needs: check
    uses: ./.github/workflows/ci.yml

  advisories:
    uses: ./.github/workflows/advisories.yml

  build:
    needs: [ci, advisories]
    strategy:
      matrix: {os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]}
    runs-on: ${{ matrix.os }}
    steps:
    - uses: actions/checkout@v4
    - run: deploy/release.sh binaries
    - if: runner.os == 'Linux'
      run: |
        sudo apt-get update && sudo apt-get install -y buildah
        deploy/release.sh images
    - uses: actions/upload-artifact@v4
      with: {name: "dist-${{ matrix.os }}", path: dist}

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions: {contents: write, packages: write, id-token: write}
    steps:
    - uses: actions/checkout@v4
    - uses: mamba-org/setup-micromamba@v2
    - run: sudo apt-get update && sudo apt-get install -y buildah
    - uses: actions/download-artifact@v4
      with: {pattern: "dist-*", merge-multiple: true, path: dist}
    - run: deploy/release.sh notes chart sbom site checksums sign
    - uses: docker/login-action@v3   # buildah, Helm and cosign read Docker's credentials
      with:
        registry: ${{ env.REGISTRY }}
        username: ${{ vars.REGISTRY_USER || github.actor }}
        password: ${{ secrets.REGISTRY_PASSWORD || github.token }}
    - run: deploy/release.sh push publish
      env: {GH_TOKEN: "${{ github.token }}"}
    - uses: actions/upload-pages-artifact@v3
      with: {path: dist/site}

  site:
    needs: publish
    runs-on: ubuntu-24.04
    permissions: {pages: write, id-token: write}
    environment: github-pages
    steps:
    - uses: actions/deploy-pages@v4
