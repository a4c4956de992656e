name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container: rust:1-bookworm
    env:
      DEBFULLNAME: ${{ vars.DEBFULLNAME }}
      DEBEMAIL: ${{ vars.DEBEMAIL }}
      # The checkout belongs to another user than the container's.
      GIT_CONFIG_PARAMETERS: "'safe.directory=*'"
    steps:
      - uses: actions/checkout@v4
      - run: .ci/tools release
      - run: .ci/release "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: causeway-${{ github.ref_name }}
          path: target/release-${{ github.ref_name }}/
