# Variables and functions that the build scripts share. Source this file in the root of the tree.
#
# ARCH, amd64 or arm64, chooses the CPU family to build for; the default is this machine's.
# shellcheck shell=bash disable=SC2034

# As in the Makefile. build/bin comes last, so that the machine's own programs are preferred.
PATH=$PWD/build/toolchain:$PATH:/usr/sbin:/sbin:$PWD/build/bin

say() {
    printf '%s: %s\n' "$(basename "$0" .sh)" "$*"
}

die() {
    say "$@" >&2
    exit 1
}

stamp_is() { # succeed if the file $1 has the text $2
    [[ -e $1 && $(<"$1") == "$2" ]]
}

commit() { # print the commit of this archive or checkout, or nothing
    grep -xE '[0-9a-f]{40,}' weftnet/base/commit.txt || { ! has_git || git_here rev-parse HEAD; }
}

has_git() {
    [[ -e .git ]] && command -v git >/dev/null
}

git_here() { # also in a checkout of another user
    git -c safe.directory="$PWD" "$@"
}

maintainer() { # print who builds, as for Debian's own tools, else by git's settings
    local name=${DEBFULLNAME:-$(git_here config user.name 2>/dev/null)}
    local address=${DEBEMAIL:-$(git_here config user.email 2>/dev/null)}
    echo "${name:-The Weftnet authors}${address:+ <$address>}"
}

delegate_cgroups() { # let runc use the controllers of cgroup v2, also inside a container
    python3 -B -m weftnet.lab.cgroups
}

podman_in() { # run podman with its files in the directory $1, apart from the machine's other images
    case " ${*:2} " in *" build "* | *" run "*) delegate_cgroups || return ;; esac
    command podman --root "$1/storage" --runroot "$1/run" --tmpdir "$1/tmp" \
        --cgroup-manager cgroupfs --events-backend none --runtime runc "${@:2}"
}

own_release() { # print the name of this machine's release, such as bookworm
    sed -n 's/^VERSION_CODENAME=//p' /etc/os-release
}

debian_name() { # print Debian's name of a CPU family
    case $1 in
    x86_64) echo amd64 ;;
    aarch64) echo arm64 ;;
    *) echo "$1" ;;
    esac
}

version=$(sed -n 's/^VERSION: Final = "\(.*\)"$/\1/p' weftnet/base/version.py)
python_release=$(<.python-version)
oldest_glibc=2.34 # that packages run on: RHEL 9 has it, and Ubuntu 22.04 has 2.35
host_arch=$(dpkg --print-architecture 2>/dev/null || debian_name "$(uname -m)")
arch=$(debian_name "${ARCH:-$host_arch}")
case $arch in
amd64) cpu=x86_64 ;;
arm64) cpu=aarch64 ;;
"$host_arch") cpu=$(uname -m) ;;
*) die "ARCH=$ARCH: choose amd64 or arm64" ;;
esac
triplet=$cpu-linux-gnu
work=$PWD/build/$arch
sysroot=$work/sysroot
qemu=$PWD/build/packages/qemu-user-static/usr/bin/qemu-$cpu-static
bundled_python=$PWD/build/$host_arch/cpython/bin/python # the version that packages have, for this machine's CPU
cross=
[[ $arch == "$host_arch" ]] || cross=yes

# Run a command of this machine so that it compiles for ARCH, and that pip chooses wheels for ARCH.
# Python's own flags are replaced: those of a portable build lead to its libraries instead of the system's.
for_arch() (
    local cc=${CC:-gcc} flags="-O2 -DNDEBUG -fwrapv -fstack-protector-strong -D_FORTIFY_SOURCE=2"
    if [[ -n $cross ]]; then
        export _PYTHON_HOST_PLATFORM=linux-$cpu
        cc="$triplet-gcc --sysroot=$sysroot"
        flags+=" -I$work/cpython/include/python$python_release"
    fi
    CC=$cc LDSHARED="$cc -shared" CFLAGS="$flags ${CFLAGS:-}" "$@"
)

# Run pip for ARCH: that of $python, by default of build/tools.
pip_for_arch() {
    for_arch "${python:-build/tools/bin/python}" -m pip --quiet --disable-pip-version-check "$@"
}

one_at_a_time() { # wait until no other script holds the lock of this name, and hold it to the end
    local fd
    mkdir -p "$work"
    exec {fd}>"build/.$1.lock"
    flock "$fd"
}
