#!/usr/bin/env bash
# Set up and run one test suite: tools/suite.sh SUITE [ARGUMENT...]. make test SUITE=... calls this script.
#
# Arguments go to pytest, in place of the suite's directory. docs/internals/testing.md describes the suites.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
suite=${1:-}
shift || true
# Some suites run make test themselves, which must not select the same suite again.
unset MAKEFLAGS SUITE PYTEST_ARGS
pytest=(.venv/bin/python -m pytest)

case $suite in
arm64)
    tools/setup.sh test-arm64
    tools/test-arm64.sh "$@"
    ;;
bare)
    tools/bare-check.sh --release bookworm --from zip demo test
    tools/bare-check.sh --release trixie --from shallow demo test
    tools/bare-check.sh --release bookworm --from clone --user test
    tools/bare-check.sh --release trixie --from zip --user test
    ;;
chaos | kernel)
    tools/setup.sh test
    "${pytest[@]}" "${@:-tests/$suite}"
    ;;
delivery)
    tools/setup.sh test-delivery image
    tools/image.sh
    tools/wheel.sh
    "${pytest[@]}" -n 2 --dist loadgroup "${@:-tests/delivery}"
    ;;
fuzz)
    tools/setup.sh test
    tools/fuzz.sh
    ;;
kubernetes | upstream)
    tools/setup.sh test image
    tools/image.sh
    tools/kubernetes.sh
    [[ $suite != upstream ]] || tools/kubernetes.sh suites
    "${pytest[@]}" "${@:-tests/$suite}"
    ;;
package)
    tools/setup.sh test-package image
    tools/image.sh
    "${pytest[@]}" -n 3 --dist loadgroup "${@:-tests/systemd}"
    ;;
sanitizers) tools/sanitize.sh "$@" ;;
system)
    tools/setup.sh test-daily
    if (($#)); then "${pytest[@]}" "$@"; else .venv/bin/python -m tests.tiers system; fi
    ;;
versions)
    tools/setup.sh test-versions package image
    tools/image.sh
    "${pytest[@]}" "${@:-tests/versions}"
    ;;
vm)
    tools/setup.sh test-vm
    "${pytest[@]}" "${@:-tests/vm}"
    ;;
*)
    known=$(sed -n 's/^\([a-z][a-z0-9 |]*\)).*/\1/p' tools/suite.sh | tr -s ' |' '\n' | sort | xargs)
    die "SUITE=$suite is unknown; choose from ${known// /, }"
    ;;
esac
