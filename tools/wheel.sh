#!/usr/bin/env bash
# Build a wheel that brings its libraries along: dist/weftnet-VERSION-*_CPU.whl.
#
# It suits hosts with the same or a newer C library than this machine's. Run tools/setup.sh wheel first.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
tools/wheels.sh
one_at_a_time "wheel-$arch"
if ! cmp -s "$work"/{product/.stamp,.wheel} || ! compgen -G "dist/weftnet-*_$cpu.whl" >/dev/null; then
    rm -rf "$work/repaired" dist/weftnet-*_"$cpu".whl
    # /usr/TRIPLET/bin has the strip for that CPU
    PATH=$PWD/build/tools/bin:${cross:+/usr/$triplet/bin:}$PATH auditwheel repair --strip \
        ${cross:+--ldpaths "$sysroot/usr/lib/$triplet:$sysroot/usr/lib"} \
        --wheel-dir "$work/repaired" "$work"/product/*.whl >"$work/auditwheel.log" 2>&1 ||
        die "auditwheel failed: $(<"$work/auditwheel.log")"
    for_arch tools/licenses.sh "$work"/repaired/*.whl
    mkdir -p dist
    mv "$work"/repaired/*.whl dist/
    cp "$work"/{product/.stamp,.wheel}
fi
say dist/weftnet-*_"$cpu".whl
