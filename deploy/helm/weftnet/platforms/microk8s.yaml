# MicroK8s, after its Calico has been removed.
# Network policy needs nftables' bridge family and fib in the hosts' kernel. Debian 11 and 12, Ubuntu 22.04 and 24.04
# and RHEL 9 have both; CBL-Mariner 2 and Photon 4 and 5 have neither.
range: 10.1.0.0/16
cni:
  binDir: /var/snap/microk8s/current/opt/cni/bin
  confDir: /var/snap/microk8s/current/args/cni-network
host:
  runtimeSocket: /var/snap/microk8s/common/run/containerd.sock
