#!/usr/bin/env bash
# Package one build of Weftnet, with its own Python and libraries, and print the names of the package files.
#
#   tools/package.sh deb|rpm|archive...
#
# The files are build/weftnet_VERSION_ARCH.deb, build/weftnet-VERSION.CPU.rpm and
# build/weftnet-VERSION-linux-ARCH.tar.gz. Run tools/setup.sh package first.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
umask 022
(($#)) || die "usage: tools/package.sh deb|rpm|archive..."
declare -A files=(
    [deb]=weftnet_${version}_$arch.deb [rpm]=weftnet-$version.$cpu.rpm [archive]=weftnet-$version-linux-$arch.tar.gz
)
tree=$work/package/weftnet-$version
stage=$work/package/stage # the tree as installed below /usr

package_version() { # a pre-release sorts before its release by "~", and snapshots by the time of their commits
    sed -E 's/\.?(dev|rc)/~\1/g' <<<"$version" | tr -d '\n'
    if [[ $version == *.dev* ]] && has_git; then
        TZ=UTC git_here log -1 --no-show-signature --abbrev=7 --date=format-local:%Y%m%d%H%M%S --format=+git%cd.%h
    fi
}

needed_glibc() { # print the highest version of glibc's symbols in the tree
    find "$tree" \( -name '*.so*' -o -path '*/bin/python*' \) -type f -exec readelf --version-info {} + |
        grep -oP 'Name: GLIBC_\K[0-9.]+' | sort -V | tail -n 1
}

make_tree() {
    rm -rf "$work/package" build/weftnet{_*_"$arch".deb,-*."$cpu".rpm,-*-linux-"$arch".tar.gz}
    tools/tree.sh --bundle "$tree"
    DESTDIR=$stage PREFIX=/usr "$tree/install.sh" >/dev/null
    mv "$stage/usr/share/zsh" "$work/package" # the two formats have different places for it
    gzip -9nc CHANGELOG.md >"$stage/usr/share/doc/weftnet/changelog.gz"
    install -m 644 deploy/package/copyright "$stage/usr/share/doc/weftnet"
    [[ $(needed_glibc) == "$oldest_glibc" ]] ||
        say "this build needs glibc $(needed_glibc); one that is made on Debian 12 needs $oldest_glibc"
    [[ $(maintainer) == *@* ]] || say "the package names no address of a maintainer: set DEBEMAIL, or git's user.email"
    echo "$stamp" >"$work/package/.stamp"
}

pack() { # FORMAT FILE
    if [[ $1 == archive ]]; then
        tar -C "${tree%/*}" --sort=name --owner=0 --group=0 --numeric-owner -czf "$2" "${tree##*/}"
    else
        env VERSION="$(package_version)" ARCH="$arch" MAINTAINER="$(maintainer)" GLIBC="$(needed_glibc)" \
            FILES="$work/package" build/bin/nfpm package --config deploy/package/nfpm.yaml --packager "$1" \
            --target "$2" >/dev/null
    fi
}

for format in "$@"; do [[ -n ${files[$format]:-} ]] || die "unknown format $format; choose deb, rpm or archive"; done
one_at_a_time "package-$arch"
tools/wheels.sh bundle >&2
stamp=$(cat "$work"/{bundle-run,product}/.stamp && ls "$work/cpython/conda-meta" && maintainer && package_version)
stamp_is "$work/package/.stamp" "$stamp" || make_tree >&2
for format in "$@"; do
    file=build/${files[$format]}
    [[ -e $file ]] || { pack "$format" "$work/package/new" && mv "$work/package/new" "$file"; } || exit
    echo "$file"
done
