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
  - Guides:
      - guides/service.md
      - guides/members.md
      - guides/peers.md
      - guides/encryption.md
      - guides/addresses.md
      - guides/ipv6.md
      - guides/networks.md
      - guides/docker.md
      - guides/podman.md
      - guides/containers.md
      - guides/cni.md
      - guides/host-access.md
      - guides/dns.md
      - guides/policy.md
      - guides/firewalls.md
  - Operate:
      - operate/requirements.md
      - operate/service.md
      - operate/kubernetes.md
      - operate/helm.md
      - operate/upgrade.md
      - operate/automation.md
      - operate/remove-node.md
      - operate/monitoring.md
      - operate/mtu.md
      - operate/security.md
  - Troubleshoot:
      - troubleshoot/README.md
      - troubleshoot/failures.md
      - troubleshoot/connections.md
      - troubleshoot/packets.md
      - troubleshoot/containers.md
      - troubleshoot/warnings.md
  - Performance:
      - Results: benchmarks.md
      - benchmarks/method.md
  - Reference:
      - reference/commands.md
      - reference/variables.md
      - reference/scripting.md
      - reference/http-api.md
      - reference/metrics.md
      - reference/runtimes.md
      - reference/cni.md
      - reference/policy.md
      - reference/host.md
      - reference/protocol-limits.md
      - reference/compatibility.md
      - reference/glossary.md
  - Internals:
      - internals/architecture.md
      - Design:
          - design/datapath.md
          - design/flow-cache.md
          - design/cluster.md
          - design/supervision.md
      - Protocols:
          - protocol/mesh.md
          - protocol/members.md
          - protocol/sleeve.md
          - protocol/paths.md
          - protocol/echoes.md
          - protocol/floods.md
          - protocol/addresses.md
          - protocol/networks.md
          - protocol/dns.md
          - protocol/attachments.md
          - protocol/cni.md
          - protocol/docker.md
          - protocol/packet-filter.md
      - internals/testing.md
      - internals/releasing.md
