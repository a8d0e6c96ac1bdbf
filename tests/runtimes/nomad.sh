# Runs Nomad on a lab host that docker.sh has prepared. bash runs it in a new mount namespace. Arguments:
# the name of the host's control group, and the command.
#
# Nomad creates the group "nomad" in the root of each hierarchy. With cgroup v1 those roots are the
# machine's, so cover them with the host's own group, which ends with the lab.
# shellcheck shell=bash
set -euo pipefail
group=$1
if [[ ! -e /sys/fs/cgroup/cgroup.controllers ]]; then
    for hierarchy in /sys/fs/cgroup/{cpu,cpuset,freezer,memory}; do
        mkdir -p "$hierarchy/$group"
        for setting in "$hierarchy"/cpuset.{cpus,mems}; do
            [[ ! -e $setting ]] || tee "$hierarchy"/{"${group%/*}","$group"}/"${setting##*/}" <"$setting" >/dev/null
        done
        mount --bind "$hierarchy/$group" "$hierarchy"
    done
fi
exec "${@:2}"
