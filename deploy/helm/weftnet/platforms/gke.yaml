# GKE Standard without Dataplane V2. Also set range, to the cluster's range for pods.
# Network policy needs nftables' bridge family and fib. Container-Optimized OS 109, the default image, has neither.
# Take --image-type=UBUNTU_CONTAINERD: Ubuntu 22.04's kernel for Google Cloud has both. Its variant for GKE and later
# releases of Container-Optimized OS were not checked.
cni:
  binDir: /home/kubernetes/bin
