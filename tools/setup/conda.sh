# This part of tools/setup.sh installs the conda-forge packages that $prefixes lists. They provide programs in other
# versions than Debian's.
# shellcheck shell=bash disable=SC2154

micromamba=2.9.0
to_create=()

plan_conda() {
    local prefix
    for prefix in "${!prefixes[@]}"; do
        ! stamp_is "$prefix/.weft-packages" "$PWD ${prefixes[$prefix]}" || continue
        to_create+=("$prefix")
        announce "install from conda-forge into $prefix" "${prefixes[$prefix]}"
    done
    if ((${#to_create[@]})) && ! command -v micromamba >/dev/null; then
        announce "install from conda-forge into build/bin" "micromamba=$micromamba"
    fi
}

download_micromamba() { # DIRECTORY
    find_system_python || die "no Python >= 3.11 with venv to fetch micromamba (package python3-venv)"
    create_venv build/rattler && install_group build/rattler conda &&
        build/rattler/bin/python tools/setup/fetch_micromamba.py "$micromamba" "$1"
}

fetch_micromamba() (
    use_entry micromamba "$micromamba" "$host_arch"
    fill_entry download_micromamba && cp "$entry/micromamba" build/bin
)

create_prefix() (
    local specs options licences
    read -ra specs <<<"${prefixes[$1]}"
    read -ra options <<<"${conda_options[$1]:-}"
    use_entry conda "${specs[@]}" "${options[@]}" "$host_arch"
    export CONDA_PKGS_DIRS=$entry/pkgs MAMBA_ROOT_PREFIX=$entry MAMBA_REGISTER_ENVS=false CONDA_OVERRIDE_GLIBC=$oldest_glibc
    # With the first solution, later runs need neither the channel's index nor the solver.
    [[ ! -e $entry/solved.txt ]] || specs=(--file "$entry/solved.txt")
    rm -rf "$1"
    micromamba create --yes --prefix "$PWD/$1" --override-channels --channel conda-forge "${options[@]}" "${specs[@]}" ||
        return
    # The packages do not install their licences. tools/runtime.py reads these copies.
    find "$entry/pkgs" -path '*/info/licenses' -prune | while read -r licences; do
        mkdir -p "$1/licenses" && cp -r "$licences" "$1/licenses/$(basename "${licences%/info/*}")"
    done &&
        micromamba env export --explicit --prefix "$PWD/$1" >"$entry/solved.new" &&
        mv "$entry"/solved.{new,txt} &&
        rm -rf "$entry/pkgs/cache" &&
        echo "$PWD ${prefixes[$1]}" >"$1/.weft-packages"
)

provide_conda() {
    local prefix log
    for prefix in "${to_create[@]}"; do
        log=$prefix.log
        mkdir -p "${prefix%/*}"
        if ! { { command -v micromamba || fetch_micromamba; } && create_prefix "$prefix"; } >"$log" 2>&1 </dev/null; then
            [[ $prefix != */cpython ]] || die "no Python $python_release: $(tail -n 1 "$log"); see $log"
            do_without "${prefixes[$prefix]}" "$(tail -n 1 "$log"); see $log"
        fi
    done
}
