# Gives a lab host what a container runtime needs of a machine. bash runs it once in the host's mount
# namespace. Arguments: the host's name, and the name of its control group.
#
# /run becomes the host's directory in the lab's /run, and /run/NAME still leads there. Changes of /etc
# and /var/lib go to a tmpfs that ends with the lab.
# shellcheck shell=bash
set -euo pipefail
name=$1 group=$2
disk=/run/$name/disk
mkdir "$disk"
mount -t tmpfs tmpfs "$disk"
env -C "$(dirname "$0")/../.." python3 -B -m tests.lab.cgroups "$group" "$disk"

for each in etc var/lib; do
    mkdir -p "$disk/changes/$each" "$disk/work/$each"
    mount -t overlay -o "lowerdir=/$each,upperdir=$disk/changes/$each,workdir=$disk/work/$each" \
        overlay "/$each"
done
for each in etc/docker var/lib/docker var/lib/containerd var/lib/containers; do
    mkdir -p "/$each"
    mount -t tmpfs tmpfs "/$each"
done
rm -f /etc/resolv.conf
echo nameserver 192.0.2.53 >/etc/resolv.conf # RFC 5737: nobody answers there

# dockerd would raise the limits of keys for the whole machine.
mount --bind /proc/sys/kernel /proc/sys/kernel
mount -o remount,ro,bind /proc/sys/kernel

ln -s . "/run/$name/$name"
mount --rbind "/run/$name" /run
