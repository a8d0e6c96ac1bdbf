#!/usr/bin/env bash
# Build a wheel that contains the shared libraries that it needs: dist/weftnet-VERSION-*_CPU.whl.
#
#   tools/wheel.sh [DIRECTORY LIBRARY]    write the wheel to DIRECTORY, and leave LIBRARY out
#
# The wheel runs on hosts whose C library is at least as new as this machine's. Run tools/setup.sh wheel first.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
out=${1:-dist}
stamp=$work/.wheel-${out##*/}
tools/wheels.sh
one_at_a_time "wheel-$arch"
if ! cmp -s "$work/product/.stamp" "$stamp" || ! compgen -G "$out/weftnet-*_$cpu.whl" >/dev/null; then
    rm -rf "$work/repaired" "$out"/weftnet-*_"$cpu".whl
    # /usr/TRIPLET/bin has the strip for that CPU
    PATH=$PWD/build/tools/bin:${cross:+/usr/$triplet/bin:}$PATH auditwheel repair --strip ${2:+--exclude "$2"} \
        ${cross:+--ldpaths "$sysroot/usr/lib/$triplet:$sysroot/usr/lib"} \
        --wheel-dir "$work/repaired" "$work"/product/*.whl >"$work/auditwheel.log" 2>&1 ||
        die "auditwheel failed: $(<"$work/auditwheel.log")"
    for_arch tools/licenses.sh "$work"/repaired/*.whl
    mkdir -p "$out"
    mv "$work"/repaired/*.whl "$out"
    cp "$work/product/.stamp" "$stamp"
fi
say "$out"/weftnet-*_"$cpu".whl
