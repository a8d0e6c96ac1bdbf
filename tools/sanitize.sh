#!/usr/bin/env bash
# Run the tests of the C code with its address and undefined-behaviour sanitizers. The interpreter is
# built without sanitizers, so libasan is loaded first. Leaks are not reported, since CPython keeps
# memory on purpose. Arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/.."
tools/setup.sh sanitize
libasan=$(gcc -print-file-name=libasan.so)
export PYTHONPATH=$PWD/build/sanitize
export WEFT_SANITIZED=1
export ASAN_OPTIONS=detect_leaks=0:halt_on_error=1:allocator_may_return_null=1
export UBSAN_OPTIONS=print_stacktrace=1:halt_on_error=1
export PYTHONMALLOC=malloc
export PYTHONHASHSEED=${PYTHONHASHSEED:-0}  # as in tests/tiers
echo "sanitize: native tests under ASan and UBSan"
# The simulations of mesh and allocator run no C code.
[[ $# -gt 0 ]] || set -- tests/{native,crypto,capture,router,sim/router}
# The replay of fuzz seeds builds its own programs with the sanitizers, in the suite "slow".
LD_PRELOAD=$(readlink -f "$libasan") .venv/bin/pytest -q -n auto --dist worksteal -m "not netns" -p no:cacheprovider \
    --ignore=tests/native/test_fuzz_seeds.py "$@"
