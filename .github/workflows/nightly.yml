# Runs all tests, and searches for new failures with fresh seeds. Each search prints how to repeat a failure.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    uses: ./.github/workflows/tier.yml
    with:
      name: all
      command: xtask/setup --all-tests && cargo xtask test --all
      timeout-minutes: 300

  soak:
    strategy:
      fail-fast: false
      matrix:
        shape: [--placement node, --placement sidecar, --keying pairs]
    uses: ./.github/workflows/tier.yml
    with:
      name: soak
      command: xtask/setup --all-tests && cargo xtask soak --seed "$(shuf -i 1000-999999 -n 1)" ${{ matrix.shape }}

  kind:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: azure/setup-helm@v4
      - uses: helm/kind-action@v1
        with:
          version: v0.30.0
          cluster_name: kind
      - run: xtask/install
      - name: Run the commands of the quickstart
        run: |
          export PATH="$PWD/target/plugin/bin:$PATH"
          kubectl get getvpngroups,groupmembers --all-namespaces
          sed -n '/^## Rehearse/,$s/^\$ //p' docs/guide/quickstart.md | bash -ex

  search:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        command:
          - cargo run --locked --bin getvpn-sim -- --minutes 30
          - cargo run --locked --bin getvpn-cluster-sim -- --minutes 30
          - cargo run --locked --bin getvpn-cluster-sim -- --minutes 10 --audit
          - cargo run --locked --bin getvpn-cluster-sim -- --minutes 10 --links
          - cargo run --locked --bin getvpn-cluster-sim -- --minutes 10 --paths
          - cargo run --locked --bin getvpn-cluster-sim -- --minutes 10 --policies
          - cargo run --locked --bin getvpn-cluster-sim -- --minutes 10 --settings
          - cargo xtask fuzz --minutes 30
          # Without `cargo xtask test`, the property tests draw new cases.
          - cargo test --workspace --locked
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ strategy.job-index }}
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: failures-${{ strategy.job-index }}
          path: |
            target/fuzz/*/failure
            target/fuzz/*/log
