# The scripts in .ci have all steps, so that they run the same way on any machine.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      # The tests create network namespaces.
      options: --privileged
    env:
      # Nothing is built twice here.
      CARGO_INCREMENTAL: 0
      # The checkout belongs to another user than the container's.
      GIT_CONFIG_PARAMETERS: "'safe.directory=*'"
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v6
        with:
          node-version-file: client-agent/ui/package.json
      - uses: actions/setup-python@v6
      - run: .ci/run
