# Gives a lab host its own files and control groups, so that kubelet and containerd see a machine of
# their own. The lab runs this script once, with bash, in the host's mount namespace. The arguments
# are the name of the host and the name of its control group.
#
# /etc, /opt, /usr/lib and /var show this machine's files, but changes go to a tmpfs that ends with
# the lab. Directories that must be empty are on a tmpfs as well. The host's /run is its directory
# in the lab's /run.
# shellcheck shell=bash
set -euo pipefail
name=$1 group=$2
disk=/run/$name/disk
mkdir "$disk"
mount -t tmpfs tmpfs "$disk"
env -C "$(dirname "$0")/../../.." python3 -B -m tests.lab.cgroups "$group" "$disk"

for each in etc opt usr/lib var; do
    mkdir -p "$disk/changes/$each" "$disk/work/$each"
    mount -t overlay -o "lowerdir=/$each,upperdir=$disk/changes/$each,workdir=$disk/work/$each" \
        overlay "/$each"
done
for each in etc/cni opt/cni var/lib/cni var/lib/containerd var/lib/etcd var/lib/kubelet \
    var/lib/weave var/log; do
    mkdir -p "/$each"
    mount -t tmpfs tmpfs "/$each" # kubelet expects each file system to be mounted only once.
done
mkdir -p /etc/cni/net.d /opt/cni/bin
md5sum <<<"$group" | cut -c1-32 >/etc/machine-id

# containerd puts pods into groups below k8s.io. With cgroup v1, mount the host's own group at that
# path, so that the pods' groups end with the lab. A new group has no CPU until its cpuset is set.
for hierarchy in /sys/fs/cgroup/*/; do
    [[ ! -e /sys/fs/cgroup/cgroup.controllers ]] || break # with v2, that group is the root already
    hierarchy=${hierarchy%/}
    if [[ -L $hierarchy || ! -e $hierarchy/cgroup.procs ]]; then
        continue
    fi
    mkdir -p "$hierarchy/$group" "$hierarchy/k8s.io"
    if [[ -e $hierarchy/cpuset.mems && -e $hierarchy/cgroup.clone_children ]]; then
        for setting in cpuset.cpus cpuset.mems; do
            cat "$hierarchy/$setting" >"$hierarchy/${group%/*}/$setting"
            cat "$hierarchy/$setting" >"$hierarchy/$group/$setting"
        done
    fi
    mount --bind "$hierarchy/$group" "$hierarchy/k8s.io"
done

# kubelet requires these sysctls, but they apply to the whole machine. Mount files with the required
# values over them, so that the real settings stay unchanged.
while read -r setting value; do
    echo "$value" >"$disk/$(basename "$setting")"
    mount --bind "$disk/$(basename "$setting")" "/proc/sys/$setting"
done <<'SETTINGS'
kernel/keys/root_maxbytes 25000000
kernel/keys/root_maxkeys 1000000
kernel/panic 10
kernel/panic_on_oops 1
vm/overcommit_memory 1
vm/panic_on_oom 0
SETTINGS

mount --rbind "/run/$name" /run
mount --make-rshared /
