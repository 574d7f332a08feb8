# Publishes a tag such as v0.5.0: the files as a GitHub release, and the images and charts in the repository's registry.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REGISTRY: ghcr.io/${{ github.repository }}

jobs:
  test:
    uses: ./.github/workflows/test.yml

  all:
    uses: ./.github/workflows/tier.yml
    with:
      name: all
      command: xtask/setup --all-tests && cargo xtask test --all
      timeout-minutes: 300

  macos:
    runs-on: macos-15
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install && rustup target add aarch64-apple-darwin x86_64-apple-darwin
      - name: Build the kubectl plugin
        run: |
          GETVPN_VERSION=${GITHUB_REF_NAME#v}
          GETVPN_COMMIT=$(git rev-parse --short=7 HEAD)
          GETVPN_PUBLISHED_CHART=oci://$(echo "$REGISTRY" | tr '[:upper:]' '[:lower:]')/charts/getvpn:$GETVPN_VERSION
          export GETVPN_VERSION GETVPN_COMMIT GETVPN_PUBLISHED_CHART
          for pair in arm64:aarch64 amd64:x86_64; do
            target=${pair#*:}-apple-darwin
            cargo build --locked --profile dist --package kubectl-getvpn --target "$target"
            mkdir -p "target/macos/${pair%:*}"
            cp "target/$target/dist/kubectl-getvpn" "target/macos/${pair%:*}"
          done
          target/macos/arm64/kubectl-getvpn version --client
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: target/macos

  build:
    needs: macos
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
      - uses: actions/download-artifact@v4
        with:
          name: macos
          path: target/macos
      - name: Build
        run: |
          cargo xtask cluster build
          cargo xtask release --profile dist --arch amd64 --arch arm64 \
            --registry "$REGISTRY" --macos-plugins target/macos \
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

  quickstart:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: target/release-artefacts
      - uses: azure/setup-helm@v4
      - uses: helm/kind-action@v1
        with:
          # The nodes of kind 0.26 and 0.27 have a runc that blocks the TUN device.
          version: v0.30.0
          cluster_name: kind
      - name: Install from the files that will be published
        working-directory: target/release-artefacts
        run: |
          version=${GITHUB_REF_NAME#v}
          sudo tar -xzf "kubectl-getvpn-$version-linux-amd64.tar.gz" -C /usr/local/bin kubectl-getvpn
          kind load image-archive "getvpn-images-$version-amd64.tar"
          kubectl getvpn install --chart "getvpn-$version.tgz" -- --set global.imagesOnNodes=true
      - name: Run the commands of the quickstart
        run: sed -n '/^## Rehearse/,$s/^\$ //p' docs/guide/quickstart.md | bash -ex

  publish:
    needs: [test, all, build, demo, quickstart]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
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
      - uses: azure/setup-helm@v4
      - name: Push the images and charts
        env:
          TOKEN: ${{ github.token }}
        run: |
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          xtask/publish target/release-artefacts
      - env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --title "$GITHUB_REF_NAME" --notes-file CHANGELOG.md target/release-artefacts/*
