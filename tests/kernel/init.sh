#!/bin/bash
# The first process of the other kernel: makes the usual file systems, runs one command, switches off.
#
#   init.sh PROJECT COMMAND [ARGUMENT...]
#
# The files of the machine outside are read-only. What is written to the project's directory, Python's compiled files,
# stays in memory.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TMPDIR=/dev/shm
project=$1
shift

mount -t proc proc /proc
mount -t sysfs sysfs /sys
mountpoint -q /dev || mount -t devtmpfs dev /dev
ln -sfn /proc/self/fd /dev/fd
for link in stdin:0 stdout:1 stderr:2; do
    ln -sfn "fd/${link#*:}" "/dev/${link%:*}"
done
mkdir -p /dev/shm
mount -t tmpfs shm /dev/shm
mount -t tmpfs run /run
mkdir -p /run/lock /run/upper /run/work /run/lib/modules

# Its modules are in a directory that modprobe does not know. The kernel asks for no others by itself: that would start a
# program for each, 30 for IPsec alone.
ln -s "/usr/lib/uml/modules/$(uname -r)" /run/lib/modules/
modprobe -d /run -a overlay tun veth br_netfilter nf_tables ebtable_filter 8021q sch_netem vxlan sch_ingress cls_bpf \
    xfrm_user esp4 seqiv gcm ctr ghash_generic drbg hmac sha512_generic jitterentropy_rng \
    openvswitch vport-vxlan iptable_filter iptable_mangle xt_mark xt_esp xt_policy xt_tcpudp cls_matchall act_skbedit \
    nf_conntrack_netlink nft_objref iptable_nat iptable_raw ipt_REJECT xt_conntrack xt_connmark xt_nat xt_MASQUERADE \
    xt_statistic xt_DSCP xt_dscp xt_HL ip6table_filter ip6table_mangle ip6table_nat ip6table_raw ip6t_REJECT
echo >/proc/sys/kernel/modprobe

mount -t overlay -o "lowerdir=$project,upperdir=/run/upper,workdir=/run/work" project "$project"
cd "$project" && "$@"
echo o >/proc/sysrq-trigger
sleep infinity
