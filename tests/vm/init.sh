#!/busybox sh
# shellcheck shell=dash
# /init of the virtual machine: mounts the files of the machine outside as the root, and runs one command.
#
#   init MODULES PROJECT COMMAND [ARGUMENT...]
#
# Changes of files stay in memory, except in /run/results. The kernel loads modules on demand from MODULES.
set -eu
modules=$1 project=$2
shift 2
/busybox mkdir -p /bin /outside /memory /new
/busybox --install -s /bin
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8

for module in /*.ko; do
    insmod "$module"
done
mount -t 9p -o trans=virtio,msize=262144,cache=loose,ro outside /outside
mount -t tmpfs memory /memory
mkdir /memory/changes /memory/work
mount -t overlay -o lowerdir=/outside,upperdir=/memory/changes,workdir=/memory/work root /new

for each in proc:proc sysfs:sys devtmpfs:dev tmpfs:run; do
    mount -t "${each%:*}" none "/new/${each#*:}"
done
mkdir -p /new/run/results /new/lib/modules /new/dev/shm /new/dev/pts
mount -t devpts none /new/dev/pts
mount -t cgroup2 -o nsdelegate none /new/sys/fs/cgroup # as systemd does
mount -t 9p -o trans=virtio results /new/run/results
mount -o bind "/outside$modules" /new/lib/modules
ln -s /proc/self/fd /new/dev/fd
ln -s fd/0 /new/dev/stdin

# What udev would load. Everything else is left to the kernel and the nodes.
chroot /new /sbin/modprobe -a tun virtio_net e1000e vmxnet3
# shellcheck disable=SC2016 # the inner shell expands these
exec switch_root /new /bin/sh -c 'cd "$0" && "$@"; echo o >/proc/sysrq-trigger; sleep 60' "$project" "$@"
