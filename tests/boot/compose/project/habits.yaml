# One file that observe.sh runs as two projects. apart.yaml moves them to netpipe.
x-service: &service
  image: apps
  volumes: [".:/project:ro"]
  stop_signal: SIGKILL
  command: nginx -c /project/server.conf

services:
  proxy: *service
  app:
    <<: *service
    hostname: app-of-${COMPOSE_PROJECT_NAME}
    depends_on: [db]
    networks: [default, back]
    labels: { netpipe.service: app, netpipe.in: 80 from proxy }
  db:
    <<: *service
    hostname: db-of-${COMPOSE_PROJECT_NAME}
    volumes: [".:/project:ro", /data]
    networks: [back]
    labels: { netpipe.in: 80 from app }
networks:
  back: { internal: true }
