#!/usr/bin/env bash
# Make a Python environment with Weftnet in it, small and quick to start.
#
#   tools/environment.sh DIRECTORY [STAGE]
#
# STAGE is the part of DIRECTORY's path that the environment will not have where it runs. Run tools/wheels.sh
# first: nothing else is installed than its wheels.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
directory=${1:?usage: tools/environment.sh DIRECTORY [STAGE]}
stage=${2:-}
rm -rf "$directory"
mkdir -p "$(dirname "$directory")"
"$(<build/.python)" -m venv --without-pip "$directory"
pip_for_arch --python "$directory/bin/python" install --no-index --no-deps --no-compile "$work"/{run,product}/*.whl

# every program of the dependencies goes, and what names the place where it was built
find "$directory/bin" -mindepth 1 ! -name 'python*' ! -name weft -delete
sed -i "s|$directory|${directory#"$stage"}|g" "$directory/bin/weft" "$directory/pyvenv.cfg"
find "$directory" -path '*.dist-info/direct_url.json' -delete

# debug symbols, and the lexers that rich never uses here
find "$directory" -name '*.so*' -type f -exec "${cross:+$triplet-}strip" --strip-unneeded {} +
find "$directory" -path '*/pygments/lexers/*' ! -name '_*' -delete
find "$directory" -name __pycache__ -type d -prune -exec rm -rf {} +
"$directory/bin/python" -m compileall -q -j 0 -s "${stage:-/}" -p / --invalidation-mode unchecked-hash "$directory/lib"
