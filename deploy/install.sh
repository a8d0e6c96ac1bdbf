#!/bin/sh
# Install the Weftnet files that lie next to this script for all users of the host, or remove them again.
#
#   ./install.sh [install|uninstall]
#
# PREFIX (default: /usr/local) is the installation directory. For a package, DESTDIR puts everything below
# another directory. `install` starts no node, but a running node hands over to the new release. `uninstall`
# first stops the node of this installation, unless another installation takes the node over. It deletes no state.
set -eu
umask 022
tree=$(dirname "$(readlink -f "$0")")
prefix=${PREFIX:-/usr/local}
prefix=${prefix%/}
stage=${DESTDIR:-}
home=$prefix/lib/weftnet
old_units="weft-control.service weft-router.service" # of 0.6.0; weft reload enables weft.service in their place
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

has_systemd() { # not if this is for another machine, or in a chroot
    [ -z "$stage" ] && [ -d /run/systemd/system ] && [ /proc/1/root -ef / ]
}

reload() { # let systemd know of new or removed units
    ! has_systemd || systemctl daemon-reload
}

runs_removed_files() { # whether the service still runs the Python of this installation
    has_systemd && grep -qsxzF "$home/bin/python" "/proc/$(systemctl show --property=MainPID --value weft)/cmdline"
}

stop_node() { # return 3 if the host keeps another node or installation
    case $("$home/bin/weft" version) in
    "weft 0."[0-6].*) ;; # these would delete the node's key and state
    *)
        "$home/bin/weft" host-uninstall
        return
        ;;
    esac
    for each in /usr /usr/local; do
        [ "$each" = "$prefix" ] || [ ! -x "$each/lib/weftnet/bin/weft" ] || return 3
    done
    [ /proc/1/root -ef / ] || return 0
    # shellcheck disable=SC2086
    if has_systemd && systemctl cat weft.service | grep -qF "ExecStart=$prefix/bin/weft "; then
        systemctl disable --now weft.service $old_units
    fi
    ! grep -qsxzF "$home/bin/python" /proc/[0-9]*/cmdline || "$home/bin/weft" stop || return 1
    say "a node's key, state and options stay; if this host is to leave its network, 'weft reset' comes first"
}

remove_files() { # all but the environment
    (
        cd "$stage$prefix/" 2>/dev/null || exit 0
        rm -rf share/weftnet share/doc/weftnet
        for unit in weft.service $old_units; do rm -f "lib/systemd/system/$unit"; done
        rm -f bin/weft lib/systemd/network/70-weft.link lib/systemd/network/70-weft.network \
            share/man/man1/weft.1.gz share/man/man1/weft-*.1.gz share/bash-completion/completions/weft \
            share/zsh/site-functions/_weft share/fish/vendor_completions.d/weft.fish
    )
}

remove_copies() { # those in /etc/systemd, which would hide the units of a later installation
    for file in $(cd "$stage$prefix/lib/systemd" 2>/dev/null && find . -name '*weft*' -type f); do
        copy=$stage/etc/systemd/${file#./}
        case $file in ./network/*) [ -z "$keep_drop_ins" ] || continue ;; esac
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
    { echo "#!$home/bin/python -I" && tail -n +3 "$tree/lib/weftnet/bin/weft"; } >"$new/bin/weft"
    [ ! -e "$stage$home" ] || mv "$stage$home" "$stage$home.old"
    mv "$new" "$stage$home"
    rm -rf "$stage$home.old"
}

install_files() {
    remove_files
    mkdir -p "$stage$prefix/bin"
    cp "$stage$home/bin/weft" "$stage$prefix/bin/weft" # tools/tree.sh says why this is no link
    (cd "$tree" && find lib/systemd share ! -type d) | while read -r file; do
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
    if [ -z "$stage" ] && ! error=$("$tree/lib/weftnet/bin/python" -BIc 'import weftnet.native' 2>&1); then
        die "this build is for another CPU family or C library, or its directory is mounted noexec:" \
            "$(echo "$error" | tail -n 1)"
    fi
    install_environment
    install_files
    reload
    case $prefix in
    /usr | /usr/local) ;;
    *) say "for systemd to find the unit, run: cp -r $prefix/lib/systemd /etc; systemctl daemon-reload" ;;
    esac
    [ -n "$stage" ] || [ ! /proc/1/root -ef / ] || "$prefix/bin/weft" host-init
    [ -n "$stage" ] || "$prefix/bin/weft" reload ||
        die "the node has not started with the new release; remove the cause, and run: weft launch --detach"
    say "done; if no node runs yet, weft launch --detach starts one"
    ;;
uninstall)
    status=0 keep_drop_ins=''
    [ -n "$stage" ] || [ ! -x "$home/bin/weft" ] || stop_node || status=$?
    case $status in
    0) ;;
    # the node that stays needs the drop-ins in /etc, unless a package has its own
    3) [ -e /usr/lib/NetworkManager/conf.d/70-weft.conf ] || keep_drop_ins=yes ;;
    *) exit "$status" ;;
    esac
    remove_copies
    remove_files
    rm -rf "$stage$home"
    [ -n "$keep_drop_ins" ] || rm -f "$stage$network_manager"
    case $(readlink "$stage$podman_plugin") in "$home"/*) rm "$stage$podman_plugin" ;; esac
    rmdir "$stage${podman_plugin%/*}" 2>/dev/null || true # other plugins may be in it
    reload
    ! runs_removed_files || systemctl try-restart weft
    ;;
*)
    echo "usage: install.sh [install|uninstall]" >&2
    exit 2
    ;;
esac
