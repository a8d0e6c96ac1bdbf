#!/usr/bin/env bash
# Run every fuzz target, in C (libFuzzer) and in Python (Atheris), from the stored seeds.
#
# FUZZ_SECONDS is the total time (default: 60), which is divided among the targets of each language. Both
# languages run at the same time. After a failure, the script prints the command that reproduces the failure.
# Run tools/setup.sh test first.
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${FUZZ_SECONDS:-60}
mkdir -p build/fuzz

.venv/bin/python -m tests.fuzz -s "$seconds" >build/fuzz/python.log 2>&1 &
python=$!
trap 'kill "$python" 2>/dev/null || true' EXIT

targets=(tests/fuzz/native/*.c)
each=$((seconds / (${#targets[@]} - 1))) # replay.c is not a target
failed=0
tests/fuzz/native/run.sh -s "$((each > 0 ? each : 1))" || failed=1
wait "$python" || failed=1
trap - EXIT
cat build/fuzz/python.log
exit $failed
