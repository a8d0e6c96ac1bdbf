#!/usr/bin/env bash
# Gather the files of an installation in the layout of /usr/local, together with the script that installs them.
#
#   tools/tree.sh [--bundle] DIRECTORY
#
# lib/weftnet is the environment from tools/environment.sh, which explains --bundle. The other files are the systemd
# unit, manual pages, completion, the Compose override, the alert rules, the dashboard, the manual and the examples.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
umask 022
(($#)) || die "usage: tools/tree.sh [--bundle] DIRECTORY"
tree=$(realpath -m "${!#}")
home=$tree/lib/weftnet
share=$tree/share

rm -rf "$tree"
tools/environment.sh "${@:1:$#-1}" "$home"
python=("$home/bin/python" -B -P)
[[ -z $cross ]] || python=("$qemu" -L "$sysroot" "${python[@]}")

# The command runs wherever the tree is unpacked. To Python the second line is a string;
# deploy/install.sh replaces both lines by the path of the installed Python. With -I it ignores PYTHONPATH and
# PYTHONHOME. It is no link, since SELinux would take the label lib_t of the target, and confine the service.
mkdir "$tree/bin"
sed -e '1s|.*|#!/bin/sh|' -e '1r /dev/stdin' "$home/bin/weft" >"$tree/bin/weft" <<'LINE'
'''exec' "$(dirname "$(readlink -f "$0")")/../lib/weftnet/bin/python" -I "$0" "$@" #'''
LINE
chmod 755 "$tree/bin/weft"
sed 's|/../lib/weftnet/bin/python|/python|' "$tree/bin/weft" >"$home/bin/weft"
chmod 755 "$home"/lib/python*/site-packages/weftnet/cni/stub/weft-cni
install -m 755 deploy/install.sh "$tree"

install -D -m 644 -t "$tree/lib/systemd/system" deploy/systemd/weft.service
install -D -m 644 -t "$tree/lib/systemd/network" weftnet/host/dropins/70-weft.{link,network}
install -D -m 644 weftnet/host/dropins/70-weft-networkmanager.conf "$tree/lib/NetworkManager/conf.d/70-weft.conf"
install -D -m 644 -t "$share/weftnet" deploy/compose/compose.yaml deploy/helm/weftnet/files/{alerts.yaml,dashboard.json}
# as in the source, so that links between the pages, and the example's kustomization, work
find ./*.md LICENSE docs examples deploy/docker deploy/kubernetes -type f -exec install -D -m 644 {} "$share/doc/weftnet/{}" \;

"${python[@]}" tools/manual.py "$share/man/man1"
gzip -9n "$share"/man/man1/*.1
# what "weft --show-completion" prints for the shell that it runs in
script='import sys; from typer.completion import get_completion_script as make
print(make(prog_name="weft", complete_var="_WEFT_COMPLETE", shell=sys.argv[1]))'
for file in bash-completion/completions/weft zsh/site-functions/_weft fish/vendor_completions.d/weft.fish; do
    "${python[@]}" -c "$script" "${file%%[-/]*}" | install -D -m 644 /dev/stdin "$share/$file"
done
