name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      # A push runs only the part `ci`. The daily run has the quick tests, and the shards of all tests.
      matrix:
        part: >-
          ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '["ci"]' ||
          '["quick", 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20]') }}
    # The tests need Debian's packages, and root for their namespaces, cgroups and engines.
    # An engine's overlay file system cannot lie on the container's own, so /tmp is a volume.
    container:
      image: rust:1.100-bookworm
      options: --privileged --cgroupns=host --init
      volumes: [/tmp, "/lib/modules:/lib/modules:ro"]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests build the last release
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: |
          git config --global --add safe.directory '*'
          rustup component add clippy rustfmt
      - if: matrix.part == 'ci'
        run: .ci/run
      # The quick tests must also pass with only their own downloads.
      - if: matrix.part == 'quick'
        run: scripts/test --ci
      - if: matrix.part != 'ci' && matrix.part != 'quick'
        run: scripts/test --all --ci --shard ${{ matrix.part }}/20

  # A new advisory needs no commit, so this runs daily. As a job of its own, it neither hides a failed test nor is hidden by one.
  advisories:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container:
      image: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: |
          scripts/deps build
          deny=$(scripts/fetch cargo-deny)
          "$deny" --locked check advisories
