#!/usr/bin/env bash
# Build a Debian package of Weftnet with a Python environment of its own: build/weftnet_VERSION_ARCH.deb.
#
# It suits the release of Debian or Ubuntu that it is built on. Run tools/setup.sh package first.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
umask 022
package=build/weftnet_${version}_$arch.deb
maintainer=$(maintainer)
[[ $maintainer == *@* ]] || say "the package names no address of a maintainer: set DEBEMAIL, or git's user.email"

# A pre-release sorts before its release by "~", and snapshots of one version by the time of their commits.
debian_version=$(sed -E 's/\.?(dev|rc)/~\1/g' <<<"$version")
if [[ $version == *.dev* ]] && has_git; then
    debian_version+=$(TZ=UTC git_here log -1 --no-show-signature --abbrev=7 --date=format-local:%Y%m%d%H%M%S \
        --format=+git%cd.%h)
fi

tools/wheels.sh
one_at_a_time "deb-$arch"
stamp=$(cat "$work"/{run,product}/.stamp && echo "$maintainer")
if [[ ! -e $package ]] || ! stamp_is "$work/.deb" "$stamp"; then
    root=$work/deb/root
    doc=$root/usr/share/doc/weftnet
    rm -rf "$work/deb" build/weftnet_*_"$arch".deb
    mkdir -p "$root/DEBIAN" "$root/etc/weft" "$work/deb/debian"
    DESTDIR=$root PREFIX=/usr tools/install.sh install >/dev/null
    mkdir -p "$root/usr/share/zsh/vendor-completions"
    mv "$root/usr/share/zsh/site-functions/_weft" "$root/usr/share/zsh/vendor-completions/"
    rmdir "$root/usr/share/zsh/site-functions"
    install -m 644 deploy/debian/copyright "$doc/copyright"
    gzip -9nc CHANGELOG.md >"$doc/changelog.gz"

    # the packages with the libraries that ours are linked to
    touch "$work/deb/debian/control"
    foreign=()
    [[ -z $cross ]] || foreign=(-L"$work/shlibs" -l"$sysroot/usr/lib/$triplet" -l"$sysroot/usr/lib")
    libraries=$(cd "$work/deb" && find root -name '*.so*' -type f -printf '-e%p\n' |
        env ${cross:+DEB_HOST_ARCH=$arch DEB_HOST_GNU_TYPE=$triplet} \
            xargs dpkg-shlibdeps -O --warnings=0 "${foreign[@]}" | sed -n 's/^shlibs:Depends=//p')
    control=$(<deploy/debian/control)
    for field in "VERSION=$debian_version" "ARCHITECTURE=$arch" "MAINTAINER=$maintainer" "LIBRARIES=$libraries" \
        "SIZE=$(du -sk --exclude=DEBIAN "$root" | cut -f1)" "PYTHON=$(basename "$(<build/.python)")"; do
        control=${control/"@${field%%=*}@"/"${field#*=}"}
    done
    echo "$control" >"$root/DEBIAN/control"
    install -m 755 -t "$root/DEBIAN" deploy/debian/{postinst,prerm,postrm}
    (cd "$root" && find etc usr -type f -exec md5sum {} +) >"$root/DEBIAN/md5sums"
    dpkg-deb --root-owner-group -Zzstd --build "$root" "$work/deb/new.deb" >/dev/null
    mv "$work/deb/new.deb" "$package"
    rm -rf "$work/deb"
    echo "$stamp" >"$work/.deb"
fi
say "$package, $(($(stat -c %s "$package") / 1000000)) MB"
