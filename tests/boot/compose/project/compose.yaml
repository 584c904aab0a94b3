# The project that observe.sh starts. Alone it runs on Docker's bridges; tenant.yaml or own.yaml moves it to a tenant.
name: app

x-service: &service
  image: apps
  volumes: [".:/project:ro"]
  stop_signal: SIGKILL
  command: nginx -c /project/server.conf

services:
  web:
    <<: *service
    scale: ${REPLICAS}
    expose: [80]
    networks:
      front: { aliases: [www, www.shop.example, under_score] }
    labels:
      traefik.enable: "true"
      traefik.http.routers.web.rule: Host(`web`)
      traefik.http.services.web.loadbalancer.server.port: "80"

  db:
    <<: *service
    command: serve-postgres
    stop_signal: SIGINT
    hostname: pg
    domainname: corp.test
    ports: ["5432:5432"]
    networks: [back]
    healthcheck: { test: pg_isready -h db, interval: 1h, start_period: 5m, start_interval: 500ms }

  # nginx does not start unless it finds the names of proxy.conf with its first instructions.
  proxy:
    <<: *service
    command: bash /project/proxy.sh
    restart: always
    depends_on: [web]
    networks: [front]
    healthcheck: { test: curl -fsS -m 5 web, interval: 1h, start_period: 5m, start_interval: 500ms }
    ports:
      - 8080:80
      - 8081:80
      - 127.0.0.1:8082:80
      - ${ADDRESS}:8083:80
      - 0.0.0.0:8084:80
      - "[::]:8085:80"
      - "[${ADDRESS6}]:8086:80"
      - 8090-8091:90-91
      - 8100-8105:83
      - "84"
      - 127.0.0.1::85
      - 8080:7/udp
      - 24224:24224 # Fluentd's port, where nothing listens
      - { target: 80, published: "8087", host_ip: "${ADDRESS}", protocol: tcp, mode: host, app_protocol: http }

  sidecar:
    <<: *service
    command: sleep infinity
    network_mode: service:proxy

  traefik:
    <<: *service
    command: >-
      /traefik --entrypoints.web.address=:80 --providers.docker.exposedbydefault=false
      --providers.providersthrottleduration=100ms --providers.file.filename=/project/traefik.yaml
      --providers.docker.endpoint=${API} --global.checknewversion=false
    labels: { netpipe.discovery: "true" }
    volumes: [".:/project:ro", "/usr/local/bin/traefik:/traefik:ro", "/run/docker.sock:/var/run/docker.sock"]
    networks: [front]
    ports: ["8000:80"]

  client:
    <<: *service
    expose: [80]
    depends_on:
      db: { condition: service_healthy }
    links: ["db:linked"]
    extra_hosts: ["pinned=192.0.2.77", "shadowed.outside.test=192.0.2.78", "host.docker.internal=host-gateway"]
    networks: [front, back]
    labels:
      traefik.enable: "true"
      traefik.docker.network: app_front
      traefik.http.routers.client.rule: Host(`client`)

  # It has its own DNS settings, no privileges, fixed addresses, and networks of two tenants.
  custom:
    <<: *service
    container_name: Custom_Name
    hostname: tailor
    user: nobody
    read_only: true
    cap_drop: [ALL]
    dns: 203.0.113.53
    dns_search: corp.test
    dns_opt: ["ndots:2"]
    sysctls: { net.ipv4.icmp_echo_ignore_broadcasts: 0 }
    networks:
      front:
        ipv4_address: 10.10.1.200
        ipv6_address: fd10:1::200
        mac_address: 02:00:00:00:02:00
        gw_priority: 1
        driver_opts: { com.docker.network.endpoint.sysctls: net.ipv4.conf.IFNAME.log_martians=1 }
      admin: { interface_name: admin0, aliases: [console], link_local_ips: [169.254.8.8] }

  vault:
    <<: *service
    networks: [admin]
    ports: ["8200:80"]

  # It follows the manual's workaround: one of its networks is always Docker's own.
  edge:
    <<: *service
    extra_hosts: ["host.docker.internal=host-gateway"]
    ports: ["8300:80"]
    networks:
      front:
      local: { gw_priority: 1 }

networks:
  front:
    enable_ipv6: true
    ipam: { config: [{ subnet: 10.10.1.0/24 }, { subnet: "fd10:1::/64" }] }
  back: { internal: true }
  admin: { name: admin, external: true }
  # Before version 29.4.1, Docker prefers a network with both families, whatever gw_priority says.
  local: { enable_ipv6: true }
