#!/usr/bin/env bash
# Install a minimal Debian in a directory, with this machine's sources of packages.
#
#   tools/bare-root.sh DIRECTORY RELEASE [PACKAGE...]
#
# The Debian uses this machine's apt mirror, apt and pip configuration and CA bundle. Needs root and
# debootstrap.
set -euo pipefail
root=${1:?usage: tools/bare-root.sh DIRECTORY RELEASE [PACKAGE...]}
release=${2:?usage: tools/bare-root.sh DIRECTORY RELEASE [PACKAGE...]}
shift 2
root=$(realpath -m "$root")
cd "$(dirname "$0")/.."
source tools/common.sh
source tools/cache.sh
[[ $(id -u) -eq 0 ]] || die "needs root: run it with sudo"
command -v debootstrap >/dev/null || die "debootstrap is missing: apt-get install debootstrap"

own_release=$(own_release)
mirror=$(apt-get indextargets --format '$(RELEASE) $(REPO_URI)' 'Created-By: Packages' |
    awk -v release="$own_release" '$1 == release { print $2; exit }')
[[ -n $mirror ]] || die "no apt source for $own_release on this machine"

packages=$(IFS=, && echo "$*")
bootstrap() {
    # debootstrap's mounts end with it, even if it is killed
    unshare --mount --propagation private \
        debootstrap --variant=minbase ${packages:+--include="$packages"} "$release" "$1" "$mirror" \
        >"$root.log" 2>&1 || die "debootstrap failed: $(tail -n 20 "$root.log")"
    rm -f "$root.log" "$1"/var/cache/apt/archives/*.deb
}
mkdir -p "$root"
use_entry "debian-$release" "$packages" "$host_arch" "$(archive_date)"
fill_entry bootstrap
cp -aT "$entry" "$root"

take() { # copy a file or directory to the same place inside
    [[ -e $1 ]] || return 0
    mkdir -p "$root$(dirname "$1")"
    cp -aL "$1" "$root$(dirname "$1")/"
}
rm -f "$root/etc/apt/sources.list"
for file in /etc/apt/sources.list /etc/apt/sources.list.d/*; do
    if [[ -e $file ]] && grep -qF "${mirror%/}" "$file"; then
        take "$file"
        sed -i "s/\b$own_release\b/$release/g" "$root$file" # also for updates and security fixes
    fi
done
for file in /etc/apt/apt.conf /etc/apt/apt.conf.d/*; do
    if [[ -e $file ]] && grep -q '^Acquire::' "$file"; then take "$file"; fi
done
for file in /etc/resolv.conf /etc/hosts /etc/ssl/certs/ca-certificates.crt \
    /usr/local/share/ca-certificates /etc/pip.conf /etc/xdg/pip "$HOME/.config/pip" "$HOME/.pip"; do
    take "$file"
done
