# This part of tools/setup.sh creates the virtual environments that $venvs lists, and installs this tree into .venv.
#
# Packages come from the index that this machine's pip is configured for, in the versions and with the hashes
# of requirements.lock.
# shellcheck shell=bash disable=SC2154

lock="$PWD $(sha256sum <requirements.lock)"

first_python() { # CHECK CANDIDATE...: set $python to the first one that has venv and passes this Python statement
    local candidate
    for candidate in "${@:2}"; do
        # by its own name, since a later release of the system may give python3 to another version
        python=$("$candidate" -c "import ensurepip, os, sys, sysconfig, venv; $1
print(os.path.realpath(sys.executable))" 2>/dev/null) && return
    done
}

find_python() { # set $python to a Python of this machine that can build and run Weftnet
    first_python "assert sys.version_info >= (${python_release/./, }); os.stat(sysconfig.get_path('include') + '/Python.h')" \
        ${WEFT_PYTHON:+"$WEFT_PYTHON"} {/usr/bin/,}"python$python_release" {/usr/bin/,}python3
}

find_system_python() { # set $python to one that can fetch micromamba
    first_python "import tomllib" /usr/bin/python3 python3 /usr/bin/python3.{20..11} "build/$host_arch/sysroot/usr/bin/python3"
}

lacking_groups() { # DIRECTORY
    local group
    # The build system comes first: with isolation, pip would fetch one that is not locked.
    for group in build ${venvs[$1]}; do
        stamp_is "$1/.weft-lock-$group" "$lock" || echo "$group"
    done | awk '!seen[$0]++'
}

plan_python() {
    local venv places=()
    for venv in "${!venvs[@]}"; do
        [[ -z $(lacking_groups "$venv") ]] || places+=("$venv")
    done
    announce "install Python packages of requirements.lock into" "${places[@]}"
}

pip_install() { # VENV ARGUMENT...
    "$1/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation "${@:2}"
}

fetch_group() { # VENV DIRECTORY
    mkdir "$2/lib" && ln -s lib "$2/lib64" # as in a virtual environment
    pip_install "$1" --require-hashes --use-pep517 --ignore-installed --no-warn-script-location \
        --requirement build/.requirements --prefix "$2"
}

install_group() ( # VENV GROUP
    local script
    # make lock runs when the lock file does not fit pyproject.toml
    "$python" tools/lock.py "$([[ $1 == build/lock ]] && echo pinned || echo select)" "$2" >build/.requirements
    use_entry "python-$2" "$("$python" -VV)" "$host_arch" "$(<build/.requirements)"
    [[ -d $entry ]] || say "fetching the Python packages of the group $2"
    fill_entry fetch_group "$1"
    cp -a --remove-destination "$entry/." "$1"
    # The scripts name the Python of the environment that filled the cache. pip has a second form for long paths.
    for script in "$entry"/bin/*; do
        [[ -f $script ]] && cmp -s -n 2 "$script" <<<'#!' && [[ $(head -n 2 "$script") == *python* ]] || continue
        {
            printf '%s\n' '#!/bin/sh' "'''exec' \"$PWD/$1/bin/python\" \"\$0\" \"\$@\"" "' '''"
            sed "1d; 2{/^'''exec'/{N;d}}" "$script"
        } >"$1/bin/${script##*/}"
    done
    echo "$lock" >"$1/.weft-lock-$2"
)

install_pip() { # DIRECTORY; setuptools comes from the lock file instead
    "$python" -m venv "$1" && "$1/bin/python" -m pip uninstall --quiet --quiet --yes setuptools
}

create_venv() ( # DIRECTORY
    "$python" -m venv --clear --without-pip "$1"
    use_entry pip "$("$python" -VV)"
    fill_entry install_pip
    cp -a "$entry/lib" "$1"
    printf '#!/bin/bash\nexec %q -m pip "$@"\n' "$PWD/$1/bin/python" >"$1/bin/pip"
    chmod +x "$1/bin/pip"
)

provide_python() {
    local venv group
    ((${#venvs[@]})) || return 0
    find_python || python=$(realpath "$bundled_python")
    stamp_is build/.python "$python" || echo "$python" >build/.python
    [[ -n ${venvs[build/lock]:-} ]] || "$python" tools/lock.py select build >/dev/null
    for venv in "${!venvs[@]}"; do
        { stamp_is "$venv/.weft-lock-build" "$lock" && [[ $venv/bin/python -ef $python ]]; } || create_venv "$venv"
        for group in $(lacking_groups "$venv"); do install_group "$venv" "$group"; done
    done
}

digest() { # print a checksum of the files named on standard input, and of the arguments
    { printf '%s\n' "$PWD" "$("$python" -VV)" "$@" && LC_ALL=C sort | xargs -r cat; } | sha256sum | cut -c1-32
}

link_ccache() {
    local ccache name
    ccache=$(command -v ccache) || return 0
    mkdir -p build/ccache
    for name in gcc "$(gcc -dumpmachine)-gcc"; do
        [[ build/ccache/$name -ef $ccache ]] || ln -sf "$ccache" "build/ccache/$name"
    done
}

build_tree() {
    local environment native stub ipsec_mb=without sources=("$PWD"/{weftnet,capture,cni,crypto,native,router})
    link_ccache
    use_ccache
    # Compiler warnings are errors for tests only: a user's newer compiler may have more of them.
    [[ -z ${wants[werror]:-} ]] || export WEFT_WERROR=1
    ! echo '#include <intel-ipsec-mb.h>' | gcc -E - >/dev/null 2>&1 || ipsec_mb=with
    environment=$(printf '%s\n' pyproject.toml setup.py | digest "$version")
    native=$(find native/{build.py,bpf,include,src} -type f | digest "$ipsec_mb IPsec-MB")
    stub=$(find cni/stub -name '*.[ch]' -o -name build.py | digest)

    if ! stamp_is .venv/.weft-venv "$environment"; then
        say "compiling this tree for .venv"
        rm -f .venv/.weft-native native/_datapath*.so
        # compat: by a line in a .pth file. The default is an import hook, which slows down every start of Python.
        pip_install .venv --config-settings editable_mode=compat --editable .
        echo "$environment" >.venv/.weft-venv
        echo "$native" >.venv/.weft-native
        echo "$stub" >build/.weft-stub
    fi
    if ! stamp_is .venv/.weft-native "$native" || ! compgen -G 'native/_datapath*.so' >/dev/null; then
        say "building native/_datapath"
        .venv/bin/python native/build.py
        echo "$native" >.venv/.weft-native
    fi
    if [[ -n ${wants[sanitizers]:-} ]] && ! stamp_is build/sanitize/.weft-native "$native"; then
        say "building native/_datapath with the address and undefined-behaviour sanitizers"
        WEFT_SANITIZE=address,undefined .venv/bin/python native/build.py
        echo "$native" >build/sanitize/.weft-native
    fi
    if ! stamp_is build/.weft-stub "$stub" || [[ ! -x cni/stub/weft-cni ]]; then
        say "building cni/stub/weft-cni"
        .venv/bin/python cni/stub/build.py
        echo "$stub" >build/.weft-stub
    fi

    # Bytecode is compiled once and not at each start, also where Python may not write (PYTHONDONTWRITEBYTECODE).
    # Python itself ignores the bytecode of a file that changed since.
    [[ ${venvs[.venv]} != *dev* ]] || sources+=(tests bench)
    .venv/bin/python -m compileall -q -j 0 -x '/test_[^/]*$' "${sources[@]}"
}
