# Values for k3s, RKE2, MicroK8s, Talos and GKE are in platforms/.

# Only for the condition of a chart that depends on this one.
enabled: true

image:
  repository: localhost/weftnet
  tag: "" # by default the chart's appVersion
  digest: "" # sha256:..., which pins the image
  pullPolicy: ""
imagePullSecrets: [] # [{name: ...}], Secrets in kube-system

# Begin values, generated from weftnet/options by `make reference`.
# The pods' address range, by default 10.32.0.0/12. kube-proxy's clusterCIDR must be the same.
range: ""
# The pods' IPv6 prefix, such as fd00:32::/56. It must be /96 or shorter. Add it to kube-proxy's clusterCIDR.
range6: ""
# The IP families of the pods' addresses: ipv4, ipv6 or both. The default is both if range6 is set, and ipv4 otherwise.
ipFamilies: ""
# Destinations that see the pods' own addresses, because traffic to them is not masqueraded. They need a route to the
# pods' range.
noMasqCIDRs: []
# The pods' MTU. With 0 it is derived from the hosts' interfaces.
mtu: 0
# The most threads that forward and encrypt frames. With 0, one for each CPU, within the container's CPU limit.
workers: 0
# Whether established flows may bypass the bridge and the packet filter.
flowCache: true
# Addresses and CIDRs of hosts outside the cluster that may join it while it has no password.
allowedPeers: []
# End of generated part.

encryption:
  # A Secret of your own in kube-system, with the key weave-passwd. Pods wait until it exists.
  # Without this and password, a Secret weave-passwd is used if there is one.
  existingSecret: ""
  # Or the password itself, of which the chart makes the Secret: --set-file encryption.password=FILE
  # The Secret stays until you delete it, also without this value and after helm uninstall.
  # Generate the file: openssl rand -base64 32 | tr -d '\n' > FILE
  password: ""
  # While the password changes, the one that is accepted as well.
  oldPassword: ""
  # Begin encryption, generated from weftnet/options by `make reference`.
  # Run unencrypted, on the kernel's fast path. A cluster that has a password or host keys gives them up.
  disabled: false
  # Change a running cluster to host keys, which a new cluster has by default. Setting this back to false does not turn them
  # off.
  hostKeys: false
  # End of generated part.

policy:
  # Begin policy, generated from weftnet/options by `make reference`.
  # Count and log the connections that network policies deny, and let them pass. A namespace's label weft/policy overrides
  # this.
  audit: false
  # Apply a pod's egress rules to its connections to its own node, too.
  ownNode: false
  # End established connections when network policies no longer allow them.
  endConnections: false
  # Also trust these DNS servers, besides the cluster's, to resolve the domainNames of policy rules.
  resolvers: []
  # Minimum time in seconds for which a rule with domainNames allows an address, even if its DNS TTL is shorter. It counts
  # from when a pod last resolved or used the address.
  domainMinTTL: null
  # End of generated part.

# An address of the API server that works without kube-proxy.
apiServer:
  host: ""
  port: 6443

cni:
  binDir: /opt/cni/bin
  confDir: /etc/cni/net.d
  # Further entries of the network list: [{type: bandwidth, capabilities: {bandwidth: true}}]
  extraPlugins: []

host:
  # Whether the init container loads br_netfilter, with CAP_SYS_MODULE.
  loadModules: true
  # Whether the init container may write the drop-ins for systemd-networkd and NetworkManager.
  dropIns: true
  # The host's machine ID, from which Weave Net derived its peer name; "" if the host has none.
  machineId: /etc/machine-id
  # The container runtime's socket, unless it is one of the usual ones below /run.
  runtimeSocket: ""
  # Further directories, which IPAM plugins of others find at their own paths: [{path: ..., readOnly: true}]
  extraMounts: []
  # Begin host, generated from weftnet/options by `make reference`.
  # Raise gc_thresh2 and gc_thresh3 of the host's ARP and NDP tables, if they have the kernel's defaults.
  raiseNeighbourLimits: true
  # End of generated part.

# Only for a runtime that denies /dev/net/tun to other containers, as runc 1.2.0 to 1.2.3 and older crun do.
privileged: false
# Of the node. Before Linux 5.11 the fast path needs [SYS_RESOURCE], to lock the memory of its maps.
extraCapabilities: []

# Further variables of the node, by name: {PORT_SECURITY: "0"}
env: {}
# Or as in a pod: [{name: ..., valueFrom: ...}]
extraEnv: []

metrics:
  enabled: true
  port: 6782
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
  rules:
    enabled: false
    labels: {}
  dashboard:
    enabled: false
    namespace: kube-system
    labels:
      grafana_dashboard: "1"

# Of the containers weave and weave-init, and of weave-spare. No limits are advised: a node that is
# killed for its memory interrupts the traffic. Unless resources has a CPU request or limit, the pod requests
# 100m. With {requests: {cpu: 0}} it requests none, and one busy pod can stop the node's encrypted traffic.
resources: {}
spareResources: {}

update:
  # surge: the new pod stands by next to the old one. replace: the old pod ends first, and its node's
  # traffic pauses. onDelete: the same, but only when you delete the pod, so do not use helm --wait.
  strategy: surge
  # How many nodes are updated at a time, as a number or a percentage: with surge, and with replace.
  maxSurge: 10%
  maxUnavailable: 1
  # Whether a placeholder on each node keeps the room for the second pod of a surge, which otherwise evicts a pod
  # from a full node. On a node that is full already the placeholder is Pending, and helm --wait fails.
  reserve: false

nodeSelector:
  kubernetes.io/os: linux
tolerations:
- operator: Exists
affinity: {}
priorityClassName: system-node-critical
commonLabels: {} # of all objects and pods
daemonSetAnnotations: {}
podLabels: {}
podAnnotations: {}
