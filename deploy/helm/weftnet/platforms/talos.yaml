# Talos with cluster.network.cni.name: none. No pod may load modules there, and /etc is read-only.
# Network policy and port security need Talos 1.12.4 or later, whose kernel has nftables' bridge family.
range: 10.244.0.0/16
host:
  loadModules: false
  dropIns: false
