# RKE2 with "cni: none". Its containerd uses the usual CNI directories.
# Network policy needs nftables' bridge family and fib in the hosts' kernel. Debian 11 and 12, Ubuntu 22.04 and 24.04
# and RHEL 9 have both; CBL-Mariner 2 and Photon 4 and 5 have neither.
range: 10.42.0.0/16
