#!/usr/bin/env bash
# Run make targets in a minimal Debian that has nothing but make, as a new user of the project would.
#
#   tools/bare-check.sh [OPTION...] [TARGET...] [VARIABLE=VALUE...]       (default: demo test)
#
#   --release NAME             bookworm or trixie, for example; the default is this machine's
#   --from clone|shallow|zip   how the committed tree is copied into the Debian; the zip loses file modes and links
#   --user                     run make as an ordinary user, not as root
#   --keep DIRECTORY           keep the Debian in DIRECTORY; a later run continues in it, with the tree as it was left
#
# The check also fails if make removes a package or enables a service. The Debian uses this machine's apt mirror,
# apt and pip configuration, CA bundle and proxy variables. BARE_BIND names further directories that are visible
# inside read-only, separated by spaces: a local package index, for example. Needs root.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh

release=$(own_release)
form=clone
user=root
root=
targets=()
variables=()
while (($#)); do
    case $1 in
    --release) release=${2:?--release needs a name, such as trixie} && shift ;;
    --from) form=${2:?--from needs clone, shallow or zip} && shift ;;
    --keep) root=$(realpath -m "${2:?--keep needs a directory}")/root && shift ;;
    --user) user=guest ;;
    -*) die "unknown option $1; the head of this script lists them" ;;
    *=*) variables+=("$1") ;;
    *) targets+=("$1") ;;
    esac
    shift
done
[[ $form =~ ^(clone|shallow|zip)$ ]] || die "--from $form: choose clone, shallow or zip"
((${#targets[@]})) || targets=(demo test)
tools/setup.sh test-bare
has_git || die "needs a clone, to take the committed tree from"

scratch=$(mktemp -d "${TMPDIR:-/var/tmp}/bare.XXXXXX")
trap 'rm -rf --one-file-system "$scratch"' EXIT
root=${root:-$scratch/root}
if [[ ! -d $root/weftnet ]]; then
    say "Debian $release, from a $form, as $user"
    tools/bare-root.sh "$root" "$release" make
    if [[ $form == zip ]]; then
        git_here archive --prefix=weftnet/ --output "$scratch/weftnet.zip" HEAD
        python3 -m zipfile --extract "$scratch/weftnet.zip" "$root"
    else
        depth=()
        [[ $form == clone ]] || depth=(--depth 1)
        git clone --quiet "${depth[@]}" --upload-pack "git -c safe.directory='*' upload-pack" "file://$PWD" "$root/weftnet"
    fi
    [[ $user == root ]] || chroot "$root" sh -ec "useradd --create-home $user; chown -R $user: /weftnet"
fi

environment=(TERM=dumb LANG=C.UTF-8 PATH=/usr/sbin:/usr/bin "BARE_BIND=${BARE_BIND:-}")
environment+=("HOME=$(chroot "$root" getent passwd "$user" | cut -d: -f6)")
while IFS= read -r name; do
    environment+=("$name=${!name}")
done < <(compgen -e | grep -E '^(PIP_|SSL_CERT_|REQUESTS_CA_|CURL_CA_|GIT_SSL_)|_(proxy|PROXY)$')

# pivot_root instead of chroot: a process that enters a mount namespace, as the lab's do, leaves a chroot.
enter() { # ROOT COMMAND...
    local directory
    mount --bind "$1" "$1"
    cd "$1"
    mount -t proc proc proc
    mount --rbind /sys sys
    mount --rbind /dev dev
    for directory in $BARE_BIND; do mount --mkdir --bind -o ro "$directory" ".$directory"; done
    pivot_root . mnt
    exec chroot . sh -ec 'umount -l /mnt; exec "$@"' sh "${@:2}"
}

packages() {
    dpkg-query --admindir="$root/var/lib/dpkg" -W -f='${Package} ${db:Status-Status}\n' | sort
}

services() {
    (cd "$root" && find etc -path 'etc/systemd/*.wants/*' -o -path 'etc/rc?.d/S*' | sort)
}

packages >"$scratch/packages"
services >"$scratch/services"
status=0
for target in "${targets[@]}"; do
    say "make $target"
    start=$SECONDS
    env -i "${environment[@]}" unshare --mount --propagation private bash -ec "$(declare -f enter); enter \"\$@\"" enter \
        "$root" setpriv --reuid "$user" --regid "$user" --init-groups make -C /weftnet "$target" "${variables[@]}" \
        </dev/null || { status=1 && say "make $target FAILED"; }
    say "make $target took $((SECONDS - start)) s"
done
if [[ -d $root/weftnet/build/tests ]]; then
    mkdir -p build/tests
    cp -rT "$root/weftnet/build/tests" "build/tests/bare-$release-$form-$user"
fi
harm=$(packages | comm -13 - "$scratch/packages" && services | comm -23 - "$scratch/services")
[[ -z $harm ]] || die "make removed these packages or enabled these services: $harm"
((status == 0))
