# This override puts a Compose project's default network on Weftnet. In .env, list it after the project's own file:
#
#   COMPOSE_FILE=compose.yaml:/usr/share/weftnet/compose.yaml
#
# Take a running project down first, because containers that Compose moves to another network lose their service names.
# With COMPOSE_FILE, Compose reads compose.override.yaml only if it is listed too.
# podman-compose refuses the IPAM driver; give its projects `driver: weave` in their own files.
networks:
  default:
    driver: weave
    ipam: {driver: weave}
