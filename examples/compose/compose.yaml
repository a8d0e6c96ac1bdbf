# A visit counter in three tiers, on two hosts. Copy this file to both. On each, an override turns off
# the services that run on the other:
#
#   host1$ echo 'services: {web: {scale: 0}, app: {scale: 0}}' >compose.override.yaml
#   host1$ docker compose up -d
#   host2$ echo 'services: {db: {scale: 0}}' >compose.override.yaml
#   host2$ docker compose up -d
#   host1$ curl http://host2:8080
name: counter

services:
  web:
    image: busybox
    # Forwards each connection to the application.
    command: nc -ll -p 80 -e nc app 80
    depends_on: [app]
    init: true
    networks: [front]
    ports:
      - "8080:80"
    restart: always

  app:
    image: busybox
    # The first line needs the database. If that is down, the service exits and Docker restarts it.
    command:
      - sh
      - -ec
      - |
        echo INCR starts | nc db 6379
        mkdir -p /www/cgi-bin
        cat >/www/cgi-bin/index.cgi <<'END'
        #!/bin/sh
        printf 'Content-Type: text/plain\r\n\r\nVisits: '
        echo INCR visits | nc db 6379 | tr -d ':\r'
        END
        chmod +x /www/cgi-bin/index.cgi
        exec httpd -f -h /www
    depends_on: [db]
    init: true
    networks: [front, back]
    restart: always

  db:
    image: redis:7
    # No password: of the containers, only those on the network back reach it.
    command: redis-server --appendonly yes --protected-mode no
    networks: [back]
    volumes:
      - data:/data
    restart: always

volumes:
  data:

networks:
  front: {driver: weave, ipam: {driver: weave}}
  back: {driver: weave, ipam: {driver: weave}, internal: true}
