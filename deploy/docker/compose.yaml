# This file runs a Weftnet node as a container. Ref: docs/start/install.md#a-node-as-a-container
#
# Put the network's password into /etc/weft/password. On each host but the first, write a line such as
# WEFT_ARGS=192.0.2.1 into the file .env next to this one. Then: docker compose up -d
# A host with WEFT_ARGS=--join TOKEN needs no password.
name: weft

services:
  weft:
    image: localhost/weftnet:0.7.0.dev0
    container_name: weft
    entrypoint:
      - sh
      - -c
      - |
        password=--password-file=/etc/weft/password
        case " $$*" in *" --join"*) [ -e /host/etc/weft/password ] || password= ;; esac
        exec weft "$$0" $$password "$$@"
    # WEFT_ARGS has peers and options, as weft launch takes them.
    command: docker-node ${WEFT_ARGS:-}
    privileged: true
    network_mode: host
    pid: host
    volumes:
      - /:/host:rslave
    restart: always
    # Others have 1024. Encrypted traffic, DNS and container starts need CPU time on a busy host too.
    cpu_shares: 10240
    # When Docker shuts down, the node stops after the containers on its networks.
    stop_grace_period: 60s
    healthcheck:
      test: [CMD, weft, status]
