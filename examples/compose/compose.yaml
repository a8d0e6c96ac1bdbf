# A visit counter in three tiers, on two hosts. Copy this file to both, and start some services on each:
#
#   host1$ docker compose up -d db
#   host2$ docker compose up -d app web
#   host1$ curl http://host2:8080
name: counter

services:
  web:
    image: busybox
    # Forwards each connection to the application.
    command: nc -ll -p 80 -e nc app 80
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
