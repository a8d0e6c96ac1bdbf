#!/usr/bin/env bash
# Run all tests, in four steps:
#
# 1. the tests of single rooms, on all cores, a file at a time;
# 2. tests of whole nodes that mostly wait, several labs at a time, and next to them the tests on
#    Debian's own kernel, which uses one core;
# 3. tests that measure, or that look at the whole machine, one by one;
# 4. as root, tests on a real Kubernetes, whose programs the first run builds.
#
# With arguments, pytest runs once with these. Kubernetes' own suites, and the tests that boot
# hosts with the Debian package, have their own targets: make test-upstream, make test-package.
set -euo pipefail
cd "$(dirname "$0")/.."
# the same seed makes simulations repeatable; another number gives other runs
export PYTHONHASHSEED=${PYTHONHASHSEED:-0}
if [[ $# -gt 0 ]]; then
    exec .venv/bin/python -m pytest "$@"
fi
alone=(tests/bench tests/lab tests/netns tests/runtimes)
echo "tests: rooms, on all cores"
.venv/bin/python -m pytest -m "not patient" -n auto --dist loadfile "${alone[@]/#/--ignore=}" \
    --ignore=tests/kernel --ignore=tests/kubernetes --ignore=tests/systemd --ignore=tests/upstream

echo "tests: nodes that wait, four at a time, and Debian's own kernel"
# setpriv ends these tests with this script, even if the script is killed
setpriv --pdeathsig KILL .venv/bin/python -m pytest -p no:cacheprovider --durations=0 tests/kernel \
    >build/kernel-tests.log 2>&1 &
kernel=$!
.venv/bin/python -m pytest -m patient -n 4 --dist worksteal tests/netns
status=0
wait "$kernel" || status=$?
cat build/kernel-tests.log
[[ $status -eq 0 ]]

echo "tests: nodes that measure, one by one"
.venv/bin/python -m pytest -m "not patient" "${alone[@]}"

if [[ $(id -u) -eq 0 ]]; then
    echo "tests: a real Kubernetes"
    make --no-print-directory test-kubernetes
fi
