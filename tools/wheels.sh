#!/usr/bin/env bash
# Build the inputs of the wheel, the packages, the image and `make install`, each only if its source has changed:
#
#   build/sdist/          the source distribution
#   build/ARCH/run/       wheels of the dependencies, by requirements.lock
#   build/ARCH/product/   Weftnet's wheel, built from the source distribution; it uses the system's libraries
#
# `tools/wheels.sh bundle` builds the wheels of the dependencies for the Python that the packages and the image
# contain, in build/ARCH/bundle-run. `tools/wheels.sh bundle dependencies` builds only those.
# Run tools/setup.sh install first, or for the bundle tools/setup.sh bundle.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
source tools/cache.sh
use_ccache
python=build/tools/bin/python

make_dependencies() ( # DIRECTORY
    one_at_a_time "$1-$arch"
    "$python" tools/lock.py select run >"$work/$1.txt"
    stamp=$({ "$python" -VV && cat "$work/$1.txt"; } | sha256sum)
    ! stamp_is "$work/$1/.stamp" "$stamp" || exit 0
    say "the dependencies for $("$python" -V) on $arch"
    rm -rf "${work:?}/$1"
    # python-pytun is compiled, and its file would be named after this machine's CPU
    [[ -z $cross ]] || export SETUPTOOLS_EXT_SUFFIX=.so
    use_entry "wheels-$arch" "$stamp"
    fill_entry pip_for_arch wheel --require-hashes --no-deps --no-build-isolation --use-pep517 --no-cache-dir \
        --requirement "$work/$1.txt" --wheel-dir
    cp -a "$entry" "$work/$1"
    echo "$stamp" >"$work/$1/.stamp"
)

make_bundled_dependencies() (
    # The locked setuptools, which is pure Python, and the headers for ARCH.
    backend=$(mktemp -d)
    trap 'rm -rf "$backend"' EXIT
    ln -s "$PWD"/build/tools/lib/python*/site-packages/{setuptools*,_distutils_hack} "$backend"
    headers=$(echo "$work"/cpython/include/python3*)
    export PYTHONPATH=$backend CFLAGS=-I$headers
    python=$bundled_python make_dependencies bundle-run
)

make_sdist() (
    one_at_a_time sdist
    rm -rf build/sdist.new weftnet.egg-info # setuptools would add every file that it has ever listed there
    "$python" -c 'from setuptools.build_meta import build_sdist; build_sdist("build/sdist.new")' \
        >build/sdist.log 2>&1 || die "no source distribution: $(tail -n 20 build/sdist.log)"
    rm -rf weftnet.egg-info
    tar -xOf build/sdist.new/*.tar.gz | sha256sum >build/sdist.new/.stamp
    ! cmp -s build/sdist{,.new}/.stamp || exit 0
    rm -rf build/sdist
    mv build/sdist{.new,}
)

make_product() (
    one_at_a_time "product-$arch"
    compiler=$(for_arch sh -c 'echo "${CC:-cc} ${CFLAGS:-} ${WEFT_IPSEC_MB:-}"; echo "#include <intel-ipsec-mb.h>" |
        ${CC:-cc} -E - >/dev/null 2>&1; echo $?')
    stamp="$(<build/sdist/.stamp) $compiler"
    ! stamp_is "$work/product/.stamp" "$stamp" || exit 0
    say "compiling Weftnet for $arch"
    rm -rf "$work/product"
    pip_for_arch wheel --no-index --no-deps --no-build-isolation --no-cache-dir \
        --wheel-dir "$work/product" build/sdist/*.tar.gz
    for_arch tools/licenses.sh "$work"/product/*.whl
    echo "$stamp" >"$work/product/.stamp"
)

if [[ ${1:-} == bundle ]]; then make_bundled_dependencies; else make_dependencies run; fi
[[ ${2:-} != dependencies ]] || exit 0
make_sdist
make_product
