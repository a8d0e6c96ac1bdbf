#!/usr/bin/env bash
# Create a small Python environment that contains Weftnet and starts quickly.
#
#   tools/environment.sh [--bundle] DIRECTORY
#
# By default the environment uses this machine's Python and libraries; run tools/setup.sh install first. With --bundle,
# or if the machine's Python is too old, it contains its own Python and libraries, and needs only glibc from a host.
# For --bundle, run tools/setup.sh bundle first.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
(($#)) || die "usage: tools/environment.sh [--bundle] DIRECTORY"
directory=${!#}
options=(--no-index --no-deps --no-compile)
rm -rf "$directory"
mkdir -p "$directory"

if [[ $1 == --bundle || $(<build/.python) -ef $bundled_python ]]; then
    python=$bundled_python
    tools/wheels.sh bundle
    tools/wheel.sh "$work/bundle-product" libcrypto.so.3 >/dev/null # the bundled Python has one
    pip_for_arch install "${options[@]}" --ignore-installed --no-warn-script-location --root-user-action=ignore \
        --prefix "$directory" "$work"/bundle-{run,product}/*.whl
    "$python" -B tools/runtime.py "$work/cpython" "$directory"
else
    tools/wheels.sh
    "$(<build/.python)" -m venv --without-pip "$directory"
    pip_for_arch --python "$directory/bin/python" install "${options[@]}" "$work"/{run,product}/*.whl
    python=$directory/bin/python
    sed -i '/^command /d' "$directory/pyvenv.cfg"
fi

# every program of the dependencies goes, and what names the place where it was built
find "$directory/bin" -mindepth 1 ! -name 'python*' ! -name weft -delete
sed -i -e "1c#!$directory/bin/python" -e "2{/^'''exec'/{N;d}}" "$directory/bin/weft" # pip's form for long paths
find "$directory" -path '*.dist-info/direct_url.json' -delete

# debug symbols, and the lexers that rich never uses here. auditwheel has stripped what is in *.libs.
find "$directory" \( -name '*.so*' -o -path '*/bin/python*' \) -type f ! -path '*.libs/*' \
    -exec "${cross:+$triplet-}strip" --strip-unneeded {} +
find "$directory" -path '*/pygments/lexers/*' ! -name '_*' -delete
find "$directory" -name __pycache__ -type d -prune -exec rm -rf {} +
"$python" -m compileall -q -j 0 -s "$directory" --invalidation-mode unchecked-hash "$directory/lib"
