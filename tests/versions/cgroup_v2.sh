# Runs a command that sees cgroup v2 alone, on a machine with cgroup v1. bash runs it in new mount and
# cgroup namespaces.
#
# The command's root is a new group, which is removed afterwards. That group has none of the controllers
# that v1 uses, so containers cannot have resource limits.
# shellcheck shell=bash
set -euo pipefail
top=/sys/fs/cgroup
umount --recursive $top
mount -t cgroup2 cgroup2 $top
group=$(mktemp -d $top/weft-versions-XXXXXX)

remove_group() {
    echo 1 >"$group/cgroup.kill"
    while grep -q 'populated 1' "$group/cgroup.events"; do sleep 0.1; done
    find "$group" -type d -delete
}
trap remove_group EXIT

(
    echo 0 >"$group/cgroup.procs"
    exec unshare --mount --cgroup sh -ec 'umount "$0"; mount -t cgroup2 cgroup2 "$0"; exec "$@"' $top "$@"
)
