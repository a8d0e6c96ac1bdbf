#!/usr/bin/env bash
# Run a command as root, in a namespace where programs for the CPU family ARCH run under qemu-user.
#
#   ARCH=arm64 tools/emulate.sh COMMAND...
#
# The emulator is registered in a user namespace that ends with the command, not for the whole machine.
# That needs Linux 6.7 or later. The command's mounts also disappear when it ends. Run tools/setup.sh image first.
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
[[ $(id -u) -eq 0 ]] || die "needs root: run it with sudo"
[[ -x $qemu ]] || die "no emulator for $arch: Debian's package qemu-user-static is missing"

if [[ ${1:-} == --inside ]]; then
    shift
    registry=$(mktemp -d)
    mount -t binfmt_misc binfmt_misc "$registry" 2>/dev/null || {
        rmdir "$registry"
        die "this kernel has no binfmt_misc for user namespaces; use Linux 6.7 or later, or a machine with $arch"
    }
    trap 'umount "$registry"; rmdir "$registry"' EXIT
    # Debian's line has the pattern of the CPU's programs. F opens the emulator now, so containers need no copy.
    sed "s|:[^:]*:[^:]*\$|:$qemu:F|" "${qemu%/bin/*}/lib/binfmt.d/qemu-$cpu.conf" >"$registry/register"
    "$@"
    exit
fi

# Only a process outside may map more than one user into the namespace.
coproc holder { exec unshare --user sh -c 'echo made; exec cat'; }
read -r _ <&"${holder[0]}" || die "cannot make a user namespace"
# shellcheck disable=SC2154 # coproc sets holder_PID
for map in uid_map gid_map; do echo '0 0 65536' >"/proc/$holder_PID/$map"; done
nsenter --user --target "$holder_PID" unshare --mount --pid --fork --kill-child --mount-proc "$0" --inside "$@"
