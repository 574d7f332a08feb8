# Runs one tier of the tests. CONTRIBUTING.md describes the tiers.
name: Tier

on:
  workflow_call:
    inputs:
      name:
        description: Name of the tier's cache and logs
        type: string
        required: true
      command:
        type: string
        required: true
      timeout-minutes:
        type: number
        default: 90

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    # The tests use Debian's packages, and need network namespaces, cgroups and /dev/net/tun.
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host --volume /lib/modules:/lib/modules:ro
    timeout-minutes: ${{ inputs.timeout-minutes }}
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git zstd
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds earlier releases from their commits.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ inputs.name }}
          cache-on-failure: true
          # Kubernetes, the cargo plugins and the builds of earlier releases.
          cache-directories: ~/.cache/getvpn
      - run: xtask/setup --tests && ${{ inputs.command }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ inputs.name }}
          path: target/test-logs
