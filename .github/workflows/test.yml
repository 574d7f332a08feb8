# Runs the README's commands on every push and pull request, and before a release.
name: Test

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  check:
    uses: ./.github/workflows/tier.yml
    with:
      name: check
      command: cargo xtask check

  test:
    uses: ./.github/workflows/tier.yml
    with:
      name: test
      command: cargo xtask test

  without-root:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --workspace --locked
      - name: Allow user namespaces, which Ubuntu restricts
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: xtask/setup && cargo xtask demo

  book:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: taiki-e/install-action@v2
        with:
          tool: mdbook
      - run: mdbook build docs --dest-dir "$RUNNER_TEMP/book"
      - uses: actions/upload-artifact@v4
        with:
          name: book
          path: ${{ runner.temp }}/book
