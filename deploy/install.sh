#!/bin/sh
# Install the Weftnet next to this script for all users of the host, or remove it again.
#
#   ./install.sh [install|uninstall]
#
# PREFIX (/usr/local) is where it goes. With DESTDIR everything is put below that directory, for a package.
# `install` starts and restarts nothing. `uninstall` takes the node off the network first, unless /usr or
# /usr/local has another installation.
set -eu
umask 022
tree=$(dirname "$(readlink -f "$0")")
prefix=${PREFIX:-/usr/local}
prefix=${prefix%/}
stage=${DESTDIR:-}
home=$prefix/lib/weftnet
units="weft.service weft-control.service weft-router.service"
# These two programs do not look for their files below each prefix.
network_manager=/etc/NetworkManager/conf.d/70-weft.conf
podman_plugin=/usr/local/libexec/netavark/weave
if [ "$prefix" = /usr ]; then
    network_manager=/usr/lib/NetworkManager/conf.d/70-weft.conf
    podman_plugin=/usr/libexec/netavark/weave
fi

say() {
    echo "install: $*"
}

die() {
    say "$@" >&2
    exit 1
}

reload() { # let systemd know of new or removed units, unless this is for another machine
    [ -n "$stage" ] || [ ! -d /run/systemd/system ] || systemctl daemon-reload
}

remove_files() { # all but the environment
    (
        cd "$stage$prefix/" 2>/dev/null || exit 0
        rm -rf share/weftnet share/doc/weftnet
        for unit in $units; do rm -f "lib/systemd/system/$unit"; done
        rm -f bin/weft lib/systemd/network/70-weft.link lib/systemd/network/70-weft.network \
            share/man/man1/weft.1.gz share/man/man1/weft-*.1.gz share/bash-completion/completions/weft \
            share/zsh/site-functions/_weft share/fish/vendor_completions.d/weft.fish
    )
}

remove_copies() { # those in /etc/systemd, which would hide the units of a later installation
    for file in $(cd "$stage$prefix/lib/systemd" 2>/dev/null && find . -name '*weft*' -type f); do
        copy=$stage/etc/systemd/${file#./}
        if cmp -s "$stage$prefix/lib/systemd/$file" "$copy"; then
            rm "$copy"
        elif [ -e "$copy" ]; then
            say "$copy differs from the installed file, and stays"
        fi
    done
}

# A node that runs meanwhile finds a whole environment, and a full disk leaves the old one.
install_environment() {
    new=$stage$home.new
    rm -rf "$new" "$stage$home.old"
    mkdir -p "$stage$prefix/lib"
    cp -RP "$tree/lib/weftnet" "$new" || { rm -rf "$new" && die "cannot copy the files to $prefix"; }
    { echo "#!$home/bin/python" && tail -n +3 "$tree/lib/weftnet/bin/weft"; } >"$new/bin/weft"
    [ ! -e "$stage$home" ] || mv "$stage$home" "$stage$home.old"
    mv "$new" "$stage$home"
    rm -rf "$stage$home.old"
}

install_files() {
    remove_files
    (cd "$tree" && find bin lib/systemd share ! -type d) | while read -r file; do
        mkdir -p "$stage$prefix/${file%/*}"
        cp -P "$tree/$file" "$stage$prefix/$file"
        case $file in *.service) sed -i "s|/usr/local/bin/weft|$prefix/bin/weft|" "$stage$prefix/$file" ;; esac
    done
    install -D -m 644 "$tree/lib/NetworkManager/conf.d/70-weft.conf" "$stage$network_manager"
    plugin=$(cd "$tree/lib/weftnet" && echo lib/python*/site-packages/weftnet/cni/stub/weft-cni)
    { mkdir -p "$stage${podman_plugin%/*}" && ln -sfn "$home/$plugin" "$stage$podman_plugin"; } ||
        say "podman's driver is not installed; link $home/$plugin as weave into a directory of netavark_plugin_dirs"
}

case $prefix/:${stage:-/} in /*:/*) ;; *) die "PREFIX and DESTDIR have to be absolute paths" ;; esac
case $prefix in *[!-+./0-9@A-Z_a-z]*) die "PREFIX may have only letters, digits and the characters -+./@_" ;; esac
[ -n "$stage" ] || [ "$(id -u)" -eq 0 ] || die "needs root: run it with sudo, or give DESTDIR"

case ${1:-install} in
install)
    [ -d "$tree/lib/weftnet" ] || die "run this script from an unpacked archive; in the source, run make install"
    [ "$(readlink -f "$stage$prefix/")" != "$tree" ] || die "unpack the archive somewhere else than in PREFIX"
    if [ -z "$stage" ] && ! error=$("$tree/lib/weftnet/bin/python" -BPc 'import weftnet.native' 2>&1); then
        die "this build is for another CPU family or C library, or its directory is mounted noexec:" \
            "$(echo "$error" | tail -n 1)"
    fi
    next="weft launch --detach starts a node"
    [ ! -e "$stage$home" ] || next="a running node changes to this release at its next restart"
    install_environment
    install_files
    reload
    case $prefix in
    /usr | /usr/local) ;;
    *) say "for systemd to find the units, run: cp -r $prefix/lib/systemd /etc; systemctl daemon-reload" ;;
    esac
    say "done; $next"
    ;;
uninstall)
    other='' restart=''
    for each in /usr /usr/local; do
        [ "$each" = "$prefix" ] || [ ! -x "$each/lib/weftnet/bin/weft" ] || other=$each
    done
    if [ -z "$stage" ] && [ -x "$home/bin/weft" ]; then
        if [ -z "$other" ]; then
            "$home/bin/weft" setup-cni --uninstall
            "$home/bin/weft" reset --force --yes
        else
            say "the node stays on the network, with the installation in $other"
            restart=yes
        fi
    fi
    remove_copies
    remove_files
    rm -rf "$stage$home" "$stage$network_manager" "$stage$podman_plugin"
    rmdir "$stage${podman_plugin%/*}" 2>/dev/null || true # other plugins may be in it
    reload
    # shellcheck disable=SC2086
    [ -z "$restart" ] || [ ! -d /run/systemd/system ] || systemctl try-restart $units
    ;;
*)
    echo "usage: install.sh [install|uninstall]" >&2
    exit 2
    ;;
esac
