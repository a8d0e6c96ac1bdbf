# The manual as a site: make docs. Its pages are plain Markdown, so they use no extensions of syntax.
site_name: Weftnet
site_description: A Layer 2 overlay network for containers, compatible with Weave Net
site_dir: build/site
use_directory_urls: false
extra_css: [site.css]

theme:
  font: false # or it would load fonts from another host
  features:
    - navigation.footer
    - navigation.indexes
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

validation:
  invalid_links: true
  invalid_link_anchors: true

nav:
  - Overview:
      - README.md
      - comparison.md
      - limits.md
  - Get started:
      - start/demo.md
      - start/install.md
      - start/two-hosts.md
      - start/kubernetes.md
  - Migrate:
      - migrate/differences.md
      - migrate/hosts.md
      - migrate/kubernetes.md
      - migrate/rollback.md
      - migrate/other-networks.md
  - Guides:
      - guides/peers.md
      - guides/scale.md
      - guides/encryption.md
      - guides/members.md
      - guides/addresses.md
      - guides/networks.md
      - guides/docker.md
      - guides/reverse-proxy.md
      - guides/node-container.md
      - guides/system-containers.md
      - guides/containers.md
      - guides/podman.md
      - guides/cni.md
      - guides/host-access.md
      - guides/dns.md
      - guides/policy.md
      - guides/firewalls.md
      - guides/lans.md
      - guides/ipv6.md
      - guides/peers-file.md
  - Operate:
      - operate/requirements.md
      - operate/service.md
      - operate/kubernetes.md
      - operate/helm.md
      - operate/upgrade.md
      - operate/remove-node.md
      - operate/uninstall.md
      - operate/monitoring.md
      - operate/web-ui.md
      - operate/mtu.md
      - operate/security.md
  - Troubleshoot:
      - troubleshoot/README.md
      - troubleshoot/connections.md
      - troubleshoot/containers.md
      - troubleshoot/packets.md
      - troubleshoot/kubernetes.md
      - troubleshoot/warnings.md
      - troubleshoot/bugs.md
  - Performance:
      - Results: benchmarks.md
      - benchmarks/method.md
  - Reference:
      - reference/commands.md
      - reference/scripting.md
      - reference/status.md
      - reference/ping.md
      - reference/variables.md
      - reference/http-api.md
      - reference/metrics.md
      - reference/counters.md
      - reference/cni.md
      - reference/policy.md
      - reference/policy-queries.md
      - reference/host.md
      - reference/files.md
      - reference/protocol-limits.md
      - reference/compatibility.md
      - reference/glossary.md
  - Internals:
      - internals/architecture.md
      - Design:
          - design/datapath.md
          - design/workers.md
          - design/flow-cache.md
          - design/floods.md
          - design/cipher.md
          - design/mesh.md
          - design/ipam.md
          - design/liveness.md
          - design/cluster.md
          - design/watches.md
          - design/address-leases.md
          - design/lab.md
      - Protocols:
          - protocol/mesh.md
          - protocol/members.md
          - protocol/sleeve.md
          - protocol/floods.md
          - protocol/ping.md
          - protocol/paths.md
          - protocol/echoes.md
          - protocol/key-renewal.md
          - protocol/streams.md
          - protocol/addresses.md
          - protocol/networks.md
          - protocol/dns.md
          - protocol/cni.md
          - protocol/docker.md
          - protocol/node.md
          - protocol/bridge.md
          - protocol/packet-filter.md
          - protocol/attachments.md
      - internals/setup.md
      - internals/testing.md
      - internals/smoke-tests.md
      - internals/releasing.md
