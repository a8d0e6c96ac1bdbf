# A visit counter on two hosts. Copy this file to both, and start one service on each:
#
#   host1$ docker compose up -d db
#   host2$ docker compose up -d web
#   host1$ curl http://host2:8080
name: counter

services:
  db:
    image: redis:7
    # No password: every container of the network can use it. It publishes no port.
    command: redis-server --appendonly yes --protected-mode no
    volumes:
      - data:/data
    restart: always

  web:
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
    ports:
      - "8080:80"
    restart: always

volumes:
  data:

networks:
  default:
    name: weave
    external: true
