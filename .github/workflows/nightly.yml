name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  part:
    strategy:
      fail-fast: false
      matrix:
        part: [upgrades, consul, clients, kubernetes, timeouts, automation, pairs, shapes, seeds, mutations, advisories]
        # All single faults would take longer than one job may run.
        include:
          - { part: single_faults, faults: "local:" }
          - { part: single_faults, faults: "drained:" }
          - { part: single_faults, faults: "failed over:" }
    runs-on: ubuntu-latest
    timeout-minutes: 300
    container:
      image: rust:1.100-bookworm
      # The tests create network namespaces.
      options: --privileged
    env:
      # The checkout belongs to another user than the container's.
      GIT_CONFIG_PARAMETERS: "'safe.directory=*'"
      FAULTS: ${{ matrix.faults }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The earlier releases are built from the history.
          fetch-depth: 0
      - uses: actions/setup-node@v6
        with:
          node-version-file: client-agent/ui/package.json
      - uses: actions/setup-python@v6
      - if: matrix.part == 'clients' || matrix.part == 'kubernetes' || matrix.part == 'automation'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/nightly ${{ matrix.part }}
