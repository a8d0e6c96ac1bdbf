name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The set-up then gets all that tests need, br_netfilter and conda-forge's programs too, or stops.
  WEFT_NO_SKIPS: "1"

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # Debian 12 with git and make. The tests make namespaces, and overlay mounts below /tmp.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init --volume /tmp --volume /var/tmp --volume /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0  # tests run nodes of earlier releases
      - run: make test-all
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: test-reports
          path: build/tests
