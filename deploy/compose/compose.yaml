# Puts a Compose project's default network on Weftnet. Name this file after the project's own, in .env:
#
#   COMPOSE_FILE=compose.yaml:/usr/share/weftnet/compose.yaml
#
# Take a running project down first: containers that Compose moves lose their service names.
# With COMPOSE_FILE, Compose reads compose.override.yaml only if it is listed too.
# podman-compose refuses the IPAM driver; give its projects `driver: weave` in their own files.
networks:
  default:
    driver: weave
    ipam: {driver: weave}
