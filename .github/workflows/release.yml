name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

env:
  # The set-up then gets all that tests need, br_netfilter and conda-forge's programs too, or stops.
  WEFT_NO_SKIPS: "1"

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # Debian 12 with git and make: packages that are built on it need only glibc 2.34.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init --volume /tmp --volume /var/tmp --volume /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0  # tests run nodes of earlier releases
      - run: make release
        env:
          TAG: ${{ github.ref_name }}
          IMAGE: ${{ vars.IMAGE }}
          DEBFULLNAME: ${{ vars.DEBFULLNAME || github.event.pusher.name }}
          DEBEMAIL: ${{ vars.DEBEMAIL || github.event.pusher.email }}
      - run: make publish
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          REGISTRY_USER: ${{ vars.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: test-reports
          path: build/tests
