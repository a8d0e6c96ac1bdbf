#!/usr/bin/env bash
# Run make targets in a minimal Debian, to check that a fresh clone needs nothing but its own set-up.
#
#   tools/bare-check.sh [--release NAME] [TARGET...]        (default: this machine's; demo test)
#
# The script installs a minimal Debian of that release, `trixie` for example, with git, make and CA
# certificates in a temporary directory. It clones the committed tree into it and runs each target there as
# root, with the directory as root file system. The directory is removed afterwards, even after a failure.
#
# The Debian inside uses this machine's apt mirror, apt and pip configuration, CA bundle and proxy
# variables. BARE_BIND names further directories that are visible inside read-only, separated by spaces: a
# local package index, for example. Needs root and debootstrap.
set -euo pipefail

die() {
    printf 'bare-check: %s\n' "$*" >&2
    exit 1
}

[[ $(id -u) -eq 0 ]] || die "needs root: run it with sudo"
command -v debootstrap >/dev/null || die "debootstrap is missing: apt-get install debootstrap"

own_release=$(. /etc/os-release && echo "$VERSION_CODENAME")
release=$own_release
if [[ ${1:-} == --release ]]; then
    release=${2:?--release needs the name of a release, such as trixie}
    shift 2
fi

# All mounts are in a namespace of this process, so that they end with it.
if [[ ${BARE_CHECK_INSIDE:-} != yes ]]; then
    target=$(mktemp -d "${TMPDIR:-/tmp}/bare.XXXXXX")
    trap 'rm -rf --one-file-system "$target"' EXIT
    BARE_CHECK_INSIDE=yes unshare --mount --propagation private "$0" --release "$release" "$target" "$@"
    exit
fi

cd "$(dirname "$0")/.."
source_root=$PWD
target=$1
shift
[[ $# -gt 0 ]] || set -- demo test

echo "bare-check: debootstrap $release"
tools/bare-root.sh "$target/root" "$release" git make ca-certificates
root=$target/root
mount --bind "$root" "$root" # pivot_root below needs a mount

# ---- run -----------------------------------------------------------------------------------------
mount -t proc proc "$root/proc"
mount --rbind /sys "$root/sys"
mount --rbind /dev "$root/dev"
for directory in ${BARE_BIND:-}; do
    mkdir -p "$root$directory"
    mount --bind -o ro "$directory" "$root$directory"
done
git clone --quiet "file://$source_root" "$root/weftnet"

keep=()
while IFS= read -r name; do
    keep+=("$name=${!name}")
done < <(compgen -e | grep -E '^(PIP_|SSL_CERT_|REQUESTS_CA_|CURL_CA_|GIT_SSL_)|_(proxy|PROXY)$' || true)

# pivot_root instead of chroot: a process that enters a mount namespace, as the lab's do, leaves a chroot.
read -r -d '' enter <<'SH' || true
cd "$1"
pivot_root . mnt
exec chroot . /bin/bash -ec 'umount -l /mnt; exec make -C /weftnet "$1"' make "$2"
SH

# Only Debian 12 has the packages for every test.
nothing_skipped=false
[[ $release != bookworm ]] || nothing_skipped=true

status=0
for make_target in "$@"; do
    echo "bare-check: make $make_target"
    start=$SECONDS
    env -i "${keep[@]}" HOME=/root TERM=dumb LANG=C.UTF-8 CI="$nothing_skipped" \
        PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
        unshare --mount --propagation private bash -ec "$enter" enter "$root" "$make_target" \
        </dev/null || {
        status=1
        echo "bare-check: make $make_target FAILED"
    }
    echo "bare-check: make $make_target took $((SECONDS - start)) s"
done
cd /
umount -R -l "$root"
exit "$status"
