# This part of tools/setup.sh installs the Debian packages in $required and $optional, and unpacks the packages in
# $unpacked into build/packages.
# shellcheck shell=bash disable=SC2154

to_install=()
to_unpack=()
toolchain=
declare -A candidates=()
# Containers turn apt's binary cache off, and each query would then read all lists again.
apt_options=(-o "Dir::Cache::pkgcache=$PWD/build/apt.bin" -o "Dir::Cache::srcpkgcache=$PWD/build/apt-sources.bin")

apt_get() {
    LC_ALL=C apt-get -q "${apt_options[@]}" "$@" </dev/null
}

apt_cache() {
    LC_ALL=C apt-cache "${apt_options[@]}" "$@"
}

is_installed() {
    [[ $installed == *" $1=installed "* ]]
}

is_unpacked() {
    [[ -d build/packages/$1 ]]
}

lacking() { # TEST PACKAGE...: print the packages that fail the test and whose program is missing, each once
    local each
    for each in "${@:2}"; do
        "$1" "${each%%[?:]*}" || { [[ $each == *:* ]] && command -v "${each#*:}" >/dev/null; } || echo "${each%:*}"
    done | awk '!seen[$0]++'
}

read_candidates() { # NAME...: note the versions that apt would fetch
    local name candidate
    while read -r name candidate; do candidates[$name]=$candidate; done < <(
        apt_cache policy "${@%\?}" |
            awk '/^[^ ]/ { sub(/:$/, ""); name = $0 } $1 == "Candidate:" && $2 != "(none)" { print name, $2 }'
    )
}

keep_available() { # ARRAY: take the packages that apt does not have out of it
    local -n names=$1
    local name kept=()
    for name in "${names[@]}"; do
        if [[ -n ${candidates[${name%\?}]:-} ]]; then
            kept+=("${name%\?}")
        elif [[ $name != *\? ]]; then
            do_without "$name" "apt has no such package"
        fi
    done
    names=("${kept[@]}")
}

apt_install() { # ARGUMENT...
    local name barred=()
    # These enable services by themselves. A browser would bring them along; barred, apt takes alternatives.
    for name in systemd dbus dbus-user-session snapd; do
        is_installed "$name" || [[ -z ${candidates[$name]:-} ]] || barred+=("$name-")
    done
    apt_get install --yes --no-remove --no-install-recommends -o APT::Get::AutomaticRemove=false "$@" "${barred[@]}"
}

can_install() { # NAME...: simulate it, and leave apt's output in $simulation
    simulation=$(apt_install --simulate "$@" 2>&1)
}

refusal() { # print in one line why the last simulation failed
    echo "apt says: $(sed -nE '/^The following.*(REMOVED|unmet)/,/^[^ ]/{/^( |The following.*(REMOVED|unmet))/p}; /^E:/p' \
        <<<"$simulation" | tr -s ' \n' ' ')"
}

update_lists() {
    if ((EUID != 0)); then # only root may write the machine's lists
        mkdir -p build/apt-lists/partial
        apt_options+=(-o "Dir::State::lists=$PWD/build/apt-lists")
    fi
    # One broken source does not keep apt from using the others.
    apt_get update >build/apt.log 2>&1 || say "apt-get update failed: $(tail -n 1 build/apt.log)"
}

# If python3 is too old, the release may have a newer one as well, as Ubuntu 22.04 does.
newer_python() {
    local name
    dpkg --compare-versions "${candidates[python3]:-3.11}" lt 3.11 || return 0
    for name in python3.{20..11}; do
        read_candidates "$name-venv"
        [[ -z ${candidates[$name-venv]:-} ]] || { printf '%s\n' "$name-venv" && return; }
    done
}

plan_installation() { # NAME...: add those optional packages to $to_install that do not displace others
    local name added upgraded
    if can_install "${to_install[@]}" "$@"; then
        to_install+=("$@")
    else
        ((${#to_install[@]} == 0)) || can_install "${to_install[@]}" ||
            die "cannot install ${to_install[*]}; $(refusal)"
        for name in "$@"; do
            if can_install "${to_install[@]}" "$name"; then
                to_install+=("$name")
            else
                do_without "$name" "$(refusal)"
            fi
        done
        can_install "${to_install[@]}" || return 0
    fi
    echo "$simulation" >build/apt-plan.log
    added=$(awk '$1 == "Inst" && $3 !~ /^\[/' <<<"$simulation" | wc -l)
    mapfile -t upgraded < <(awk '$1 == "Inst" && $3 ~ /^\[/ { print $2 }' <<<"$simulation")
    announce "install with apt ($added with dependencies, see build/apt-plan.log)" "${to_install[@]}"
    announce "upgrade, as those require" "${upgraded[@]}"
}

plan_debian() {
    local wanted libraries=() name
    if ! command -v apt-get >/dev/null; then
        say "not a Debian system; it needs what these packages have:" \
            "$(lacking false "${required[@]}" "${optional[@]}" | tr -d '?' | xargs)"
        return
    fi
    installed=" $(dpkg-query -W -f='${Package}=${db:Status-Status} ')"
    mapfile -t to_install < <(lacking is_installed "${required[@]}")
    mapfile -t wanted < <(lacking is_installed "${optional[@]}")
    mapfile -t to_unpack < <(lacking is_unpacked "${unpacked[@]}")
    if ((EUID != 0)); then
        if ((${#to_install[@]})); then
            # An unpacked compiler and Python suit what runs in this tree, but not what is delivered.
            [[ ${#venvs[@]} -gt 0 && -z ${venvs[build/tools]:-} ]] ||
                die "Debian packages are missing; install them as root: apt-get install ${to_install[*]}"
            toolchain=yes
            [[ -d build/toolchain ]] || announce "unpack below build/, as only root can install them" "${to_install[@]}"
        fi
        mapfile -t wanted < <(printf '%s\n' "${wanted[@]}" | grep '[^?]$')
        ((${#wanted[@]} == 0)) || do_without "${wanted[*]}" "only root can install Debian packages"
        to_install=() wanted=()
    fi
    # apt is not asked again for packages that this release does not have
    if ! printf '%s\n' "${to_install[@]}" "${wanted[@]}" "${to_unpack[@]}" | grep . |
        grep -vxFf <(cat build/.apt-absent 2>/dev/null) >/dev/null && { ((${#venvs[@]} == 0)) || find_system_python; }; then
        to_unpack=()
        return
    fi

    update_lists
    read_candidates "${wanted[@]}" "${to_unpack[@]}" python3 systemd dbus dbus-user-session snapd
    for name in "${wanted[@]}" "${to_unpack[@]}"; do
        # with no candidate for python3 either, it is the lists that are missing
        [[ $name != *\? || -n ${candidates[${name%\?}]:-} || -z ${candidates[python3]:-} ]] || echo "$name"
    done >>build/.apt-absent
    keep_available wanted
    keep_available to_unpack
    if ((EUID == 0)); then
        ((${#venvs[@]} == 0)) || find_system_python || mapfile -t -O "${#to_install[@]}" to_install < <(newer_python)
        ((${#to_unpack[@]} == 0)) || mapfile -t libraries < <(
            apt_cache depends --important "${to_unpack[@]}" | awk '$2 ~ /^lib/ && $2 !~ /^libjs-/ { print $2 }'
        )
        mapfile -t wanted < <(lacking is_installed "${wanted[@]}" "${libraries[@]}")
        ((${#to_install[@]} + ${#wanted[@]} == 0)) || plan_installation "${wanted[@]}"
    fi
    announce "unpack into build/packages" "${to_unpack[@]}"
}

install_packages() {
    local name shims=$PWD/build/no-service
    mkdir -p "$shims"
    for name in deb-systemd-helper deb-systemd-invoke invoke-rc.d update-rc.d; do
        install -m 755 tools/setup/no-service.sh "$shims/$name"
    done
    say "installing with apt; its output is in build/apt.log"
    DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt_install "${to_install[@]}" \
        -o "DPkg::Path=$shims:/usr/sbin:/usr/bin:/sbin:/bin" -o DPkg::Options::=--force-confold \
        -o Dpkg::Use-Pty=0 -o DPkg::Lock::Timeout=300 >>build/apt.log 2>&1 || {
        tail -n 20 build/apt.log >&2
        die "apt-get install failed"
    }
}

download_package() ( # NAME DIRECTORY
    cd "$2" && apt_get download "$1" && dpkg-deb --extract ./*.deb . && rm ./*.deb
)

unpack_package() (
    use_entry "deb-$1" "${candidates[$1]}" "$host_arch"
    mkdir -p build/packages
    rm -rf build/packages/.new
    fill_entry download_package "$1" && cp -a "$entry" build/packages/.new && mv build/packages/{.new,"$1"}
)

# link_programs PACKAGE PROGRAM: put an unpacked program into build/bin, if the machine has its libraries.
link_programs() {
    local top=$PWD/build/packages/$1 shared=$PWD/build/packages/libsystemd-shared/usr/lib/$triplet/systemd program
    program=$(PATH=$top/usr/bin:$top/usr/sbin command -v "$2") || return 0
    [[ $(LD_LIBRARY_PATH=$shared ldd "$program" 2>&1) != *'=> not found'* ]] || return 0
    if [[ $1 == systemd* ]]; then # it needs the library and the units of its own build
        printf '#!/bin/bash\nLD_LIBRARY_PATH=%q SYSTEMD_UNIT_PATH=%q exec %q "$@"\n' \
            "$shared" "$top/usr/lib/systemd/system:$top/lib/systemd/system:" "$program" >"build/bin/$2"
        chmod +x "build/bin/$2"
    else
        ln -sfr "${program%/*}"/* build/bin
    fi
}

provide_debian() {
    local each
    ((${#to_install[@]} == 0)) || install_packages
    for each in "${to_unpack[@]}"; do
        unpack_package "$each" >>build/apt.log 2>&1 || do_without "$each" "$(tail -n 1 build/apt.log)"
    done
    for each in "${unpacked[@]}"; do
        [[ $each != *:* ]] || command -v "${each#*:}" >/dev/null || link_programs "${each%%[?:]*}" "${each#*:}"
    done
    if [[ -n $toolchain ]]; then
        tools/setup/toolchain.sh
        if [[ ! -e /etc/ssl/certs/ca-certificates.crt ]]; then
            export SSL_CERT_FILE=${SSL_CERT_FILE:-$PWD/build/toolchain/certificates.crt}
            export PIP_CERT=${PIP_CERT:-$SSL_CERT_FILE} MAMBA_SSL_VERIFY=${MAMBA_SSL_VERIFY:-$SSL_CERT_FILE}
        fi
    elif [[ -n ${wants[compiler]:-} ]]; then
        rm -rf build/toolchain # the packages are installed now
    fi
    [[ -z ${wants[sysroot]:-} ]] || tools/sysroot.sh
}
