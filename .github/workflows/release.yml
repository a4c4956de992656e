name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      # The archives are tried in network namespaces.
      options: --privileged
    env:
      DEBFULLNAME: ${{ vars.DEBFULLNAME }}
      DEBEMAIL: ${{ vars.DEBEMAIL }}
      SIGNING_KEY: ${{ vars.SIGNING_KEY }}
      # The checkout belongs to another user than the container's.
      GIT_CONFIG_PARAMETERS: "'safe.directory=*'"
    steps:
      - uses: actions/checkout@v4
      - run: .ci/tools release
      - if: env.SIGNING_KEY != ''
        run: printenv SECRET | gpg --batch --import
        env:
          SECRET: ${{ secrets.SIGNING_KEY }}
      - run: .ci/release "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: causeway-${{ github.ref_name }}
          path: target/release-${{ github.ref_name }}/
