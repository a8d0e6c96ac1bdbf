#!/usr/bin/env bash
# Cross-compile the wheel for arm64, install it, and run the tests of its C code under qemu-user.
#
# Arguments go to pytest. Run tools/setup.sh test-arm64 first. qemu-user does not pass on all the socket
# options and ioctls of the data path, so the tests that need the kernel's network are left out.
set -euo pipefail
cd "$(dirname "$0")/.."
export ARCH=arm64
source tools/common.sh
site=$work/site
tools/wheel.sh

stamp=$(sha256sum <requirements.lock)
if ! stamp_is "$site/.stamp" "$stamp"; then
    say "the tests' Python packages for arm64"
    rm -rf "$site"
    build/tools/bin/python tools/lock.py select emulated >"$work/emulated.txt"
    pip_for_arch install --target "$site/tests" --require-hashes --no-deps --requirement "$work/emulated.txt"
    pip_for_arch install --target "$site/run" --no-index --no-deps "$work"/run/*.whl
    # much faster than under emulation
    [[ -z $cross ]] || build/tools/bin/python -m compileall -q -j 0 "$work/cpython/lib/python$python_release"
    echo "$stamp" >"$site/.stamp"
fi
rm -rf "$site/product"
pip_for_arch install --target "$site/product" --no-index --no-deps dist/weftnet-*_aarch64.whl

python=$work/python
[[ -n $cross ]] || python=$(<build/.python)

run_tests() {
    # -P, or the checkout's weftnet would come before the installed one. Rewriting assertions takes a minute.
    PYTHONPATH=$site/product:$site/run:$site/tests:$PWD PYTHONHASHSEED=${PYTHONHASHSEED:-0} \
        "$python" -P -m pytest -q -m "not root" -p no:cacheprovider --assert=plain \
        -p tests.arm64.profile --timeout 600 "$@"
}

if [[ $# -gt 0 ]]; then
    run_tests "$@"
    exit
fi
# Two halves at once: an emulated Python cannot start the workers of pytest-xdist.
run_tests tests/native/encapsulation >"$work/tests.log" 2>&1 &
status=0
# Left out: what needs the source and this machine's compilers, UDP's socket options, and a library for x86.
run_tests tests/arm64 tests/crypto tests/native --ignore tests/native/encapsulation \
    --ignore tests/native/test_binding.py --ignore tests/native/test_fuzz_seeds.py \
    --ignore tests/native/workers/test_races.py \
    --ignore tests/native/io/test_udp.py --ignore tests/native/fast_path -k "not ipsec_mb" || status=1
wait $! || status=1
cat "$work/tests.log"
exit "$status"
