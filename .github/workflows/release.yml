# Publishes a GitHub release in the current repository when a tag such as v0.4.0 is pushed.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  all:
    uses: ./.github/workflows/tier.yml
    with:
      name: all
      command: cargo xtask test --all
      timeout-minutes: 240

  build:
    runs-on: ubuntu-24.04
    # The container is privileged because the upgrade test runs a Kubernetes cluster.
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host --volume /lib/modules:/lib/modules:ro
    timeout-minutes: 300
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds earlier releases from their commits.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - run: xtask/setup --tests && xtask/setup --release
      - run: cargo xtask advisories
      - name: Build
        run: |
          cargo xtask cluster build
          cargo xtask release --profile dist --arch amd64 --arch arm64 \
            --source "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --published-at "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
          # Check that the tag matches the workspace version.
          test -f "target/release-artefacts/getvpn-${GITHUB_REF_NAME#v}.tgz"
      - run: cargo xtask test-upgrade --files target/release-artefacts
      - run: cargo xtask test-kernel --programs target/x86_64-unknown-linux-gnu/dist
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/release-artefacts

  demo:
    needs: build
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: target/release-artefacts
      - name: Allow user namespaces, which Ubuntu restricts
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Run the demo from the Debian packages
        run: |
          sudo apt-get update
          sudo apt-get install --yes ./target/release-artefacts/*_${{ matrix.arch }}.deb
          kubectl-getvpn lab demo

  publish:
    needs: [test, all, build, demo]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      # Sigstore signs with the identity of this workflow.
      id-token: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: target/release-artefacts
      - uses: sigstore/cosign-installer@v3
      - name: Sign the checksums
        working-directory: target/release-artefacts
        run: cosign sign-blob --yes --bundle SHA256SUMS.bundle SHA256SUMS
      - env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --title "$GITHUB_REF_NAME" --notes-file CHANGELOG.md target/release-artefacts/*
