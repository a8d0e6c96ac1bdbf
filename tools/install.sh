#!/usr/bin/env bash
# Install Weftnet for all users of this host, or remove it again.
#
#   tools/install.sh install|uninstall
#
# PREFIX (/usr/local) is where it goes: a Python environment of its own in lib/weftnet, the command, systemd
# units, podman's driver, manual pages, completion, the Compose override, the manual and the examples. With DESTDIR
# everything is put below that directory, for a package. Run tools/setup.sh install first.
# `install` starts nothing. `uninstall` takes the node off the network first.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
prefix=${PREFIX:-/usr/local}
stage=${DESTDIR:-}
home=$prefix/lib/weftnet
units=(weft.service weft-control.service weft-router.service)
# Not every program looks for its files below each prefix.
network_manager=/etc/NetworkManager/conf.d/70-weft.conf
zsh=$prefix/share/zsh/site-functions/_weft
podman_plugin=/usr/local/libexec/netavark/weave
if [[ $prefix == /usr ]]; then
    podman_plugin=/usr/libexec/netavark/weave
    network_manager=/usr/lib/NetworkManager/conf.d/70-weft.conf
fi

[[ $prefix == /* && $stage != [!/]* ]] || die "PREFIX and DESTDIR have to be absolute paths"
[[ -n $stage || $(id -u) -eq 0 ]] || die "needs root: run it with sudo, or give DESTDIR"
[[ -n $stage || -z $cross ]] || die "ARCH=$arch is not this host's architecture: give DESTDIR"

reload() { # let systemd know of new or removed units, unless this is for another machine
    [[ -n $stage || ! -d /run/systemd/system ]] || systemctl daemon-reload
}

# ---- everything around it ------------------------------------------------------------------------
install_files() {
    local unit shell python=("$stage$home/bin/python") share=$stage$prefix/share man=$work/man
    [[ -z $cross ]] || python=(env PYTHONPATH="$(echo "$stage$home"/lib/python*/site-packages)" "$work/python")
    mkdir -p "$stage$prefix/bin"
    ln -sfn ../lib/weftnet/bin/weft "$stage$prefix/bin/weft"
    install -d -m 755 "$stage${podman_plugin%/*}"
    ln -sfnr "$stage$home"/lib/python*/site-packages/weftnet/cni/stub/weft-cni "$stage$podman_plugin"
    chmod 755 "$stage$podman_plugin"
    for unit in "${units[@]}"; do
        sed "s|/usr/local/bin/weft|$prefix/bin/weft|" "deploy/systemd/$unit" |
            install -D -m 644 /dev/stdin "$stage$prefix/lib/systemd/system/$unit"
    done
    for unit in 70-weft.link 70-weft.network; do
        install -D -m 644 "weftnet/host/dropins/$unit" "$stage$prefix/lib/systemd/network/$unit"
    done
    install -D -m 644 weftnet/host/dropins/70-weft-networkmanager.conf "$stage$network_manager"
    rm -rf "$man" "$share/doc/weftnet"
    "${python[@]}" -P tools/manual.py "$man"
    gzip -9nf "$man"/*.1
    install -D -m 644 -t "$share/man/man1" "$man"/*.1.gz
    install -D -m 644 -t "$share/weftnet" deploy/compose/compose.yaml
    # as in the source, so that links between the pages, and the example's kustomization, work
    find ./*.md LICENSE docs examples deploy/docker deploy/kubernetes -type f -exec install -D -m 644 {} "$share/doc/weftnet/{}" \;
    # what "weft --show-completion" prints for the shell that it runs in
    local script='import sys; from typer.completion import get_completion_script as make
print(make(prog_name="weft", complete_var="_WEFT_COMPLETE", shell=sys.argv[1]))'
    for shell in "bash $prefix/share/bash-completion/completions/weft" "zsh $zsh" \
        "fish $prefix/share/fish/vendor_completions.d/weft.fish"; do
        "${python[@]}" -P -c "$script" "${shell%% *}" |
            install -D -m 644 /dev/stdin "$stage${shell#* }"
    done
}

remove_files() {
    local unit
    rm -rf "$stage$home" "$stage$prefix"/share/{doc/,}weftnet
    for unit in "${units[@]}"; do rm -f "$stage$prefix/lib/systemd/system/$unit"; done
    rm -f "$stage$prefix"/{bin/weft,lib/systemd/network/70-weft.{link,network},share/man/man1/weft{,-*}.1.gz} \
        "$stage$prefix"/share/{bash-completion/completions/weft,fish/vendor_completions.d/weft.fish} \
        "$stage$zsh" "$stage$network_manager" "$stage$podman_plugin"
    rmdir "$stage${podman_plugin%/*}" 2>/dev/null || true # other plugins may be in it
}

case ${1:-} in
install)
    tools/wheels.sh
    tools/environment.sh "$stage$home" "$stage"
    install_files
    reload
    say "done; weft launch --detach starts a node"
    ;;
uninstall)
    if [[ -z $stage && -x $home/bin/weft ]]; then
        "$home/bin/weft" setup-cni --uninstall
        "$home/bin/weft" reset --force --yes
    fi
    remove_files
    reload
    ;;
*)
    echo "usage: tools/install.sh install|uninstall" >&2
    exit 2
    ;;
esac
