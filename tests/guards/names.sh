#!/usr/bin/env bash
# A name never leads to containers with volumes on two hosts.
# shellcheck source=tests/guards/lib.bash
. "$(dirname "$0")/lib.bash"

create_two_hosts() {
  local token machine
  for machine in h1 h2; do
    create_bare_host
    start_netpipe
  done
  token=$(on h1 netpipe fabric init --transport vxlan --advertise 192.0.2.1 --json | jq -r .token)
  retry on h2 netpipe fabric join "$token"
  eventually on h1 netpipe network add shop
  for machine in h1 h2; do eventually here ask_docker networks/shop; done
}

list_hosts_of() { here netpipe dns --json | jq -r --arg name "$1" '[.. | select(.name? == $name).host] | unique | join(" ")'; }
leads_to() { shows "^$2\$" list_hosts_of "$1"; }
list_keys() { here netpipe kv get --prefix --keys-only /netpipe/v1/peers/; }
list_claims() { list_keys | sed /:adopted/d; }

# As after a move into a shared store, the agent of h1 starts without claims.
forget_claims() {
  eventually on h1 netpipe kv del --prefix /netpipe/v1/peers/h1/
  stop_daemon h1 agent
  start_agent h1
}

is_refused() {
  local said
  if said=$("$@" 2>&1); then said="it has succeeded: $*"; fi
  shows 'already in use.*own volumes' echo "$said"
  shows ' --no-deps' echo "$said"
  shows netpipe.replicas=true echo "$said"
}

write_shop() {
  cat >shop.yaml <<END
services:
  app: {image: nginx, depends_on: [db]}
  db:
    image: nginx
    command: sh -c '[ -e /www/index.html ] || echo empty >/www/index.html; exec httpd -f -h /www'
    volumes: [data:/www]
volumes: {data: {}}
networks: {default: {name: shop, external: true}}
END
}

a_second_up_does_not_split_a_database() {
  create_two_hosts
  write_shop
  compose up -d
  eventually here docker exec shop-db-1 sh -ec 'grep empty /www/index.html; echo orders >/www/index.html'
  machine=h2 is_refused compose up -d
  machine=h2 compose up -d --no-deps app
  machine=h2 eventually says shop-app-1 db orders
  eventually leads_to shop-app-1 'h1 h2'
  leads_to db h1
  omits /h2/ list_claims

  compose stop db
  here netpipe gc
  is_refused on h2 docker start shop-db-1
  forget_claims
  eventually shows /h1/:names/shop/db list_claims
  compose up --no-start --force-recreate db
  here netpipe gc
  is_refused on h2 docker start shop-db-1

  # A move.
  compose rm -sf db
  machine=h2 eventually compose up -d db
  eventually leads_to db h2
  machine=h2 cut_power
  is_refused compose up -d
  eventually here netpipe host del h2
  compose up -d
  eventually says shop-app-1 db orders
  compose down
  eventually omits :names list_claims
}

# race NAME OPTION…: starts a container on both hosts at once, and claims that exactly one runs.
race() {
  local machine jobs=()
  for machine in h1 h2; do here docker create --name "$1" "${@:2}" nginx; done
  for machine in h1 h2; do
    { here docker start "$1" || true; } >"started-$machine" &
    jobs+=($!)
  done
  wait "${jobs[@]}"
  shows '^1$' grep -cx "$1" <(cat started-h1 started-h2)
}

no_entry_point_splits_a_name() {
  local volume=(-v data:/data) machine=h1
  create_two_hosts
  install_podman
  on h2 docker run -d --name first --network shop --network-alias db "${volume[@]}" nginx
  race raced --network shop --network-alias raced-alias "${volume[@]}"

  is_refused here docker run -d --name db --network none --device netpipe/net=shop "${volume[@]}" nginx
  here docker rm db
  here docker run -d --name plain --network none "${volume[@]}" nginx
  is_refused here netpipe attach plain net:shop --alias db --dry-run
  is_refused here netpipe attach plain net:shop --alias db
  omits /plain list_claims
  here netpipe attach plain net:shop
  is_refused here netpipe attach plain net:shop --alias db --exact
  is_refused on h2 docker run -d --name plain --network shop "${volume[@]}" nginx
  here netpipe detach plain
  on h2 docker start plain

  services=db service_settings='network_mode: none, volumes: [/data]' write_project 'attach db net:shop'
  fails compose up -d
  eventually shows 'already in use.*own volumes' here sh -c 'docker logs shop-netpipe-1 2>&1'
  compose down

  eventually here podman network exists shop
  is_refused here podman run -d --name db --network shop "${volume[@]}" localhost/busybox sleep 600
  here podman run -d --name pod --network shop "${volume[@]}" localhost/busybox sleep 600
  here podman stop -t 0 pod
  is_refused on h2 docker run -d --name pod --network shop "${volume[@]}" nginx
  here podman rm pod
  here netpipe gc
  on h2 docker start pod
  leads_to db h2

  import_server labelled -c 'LABEL netpipe.replicas=true'
  is_refused here docker run -d --network shop --network-alias db "${volume[@]}" labelled
  for machine in h1 h2; do
    here docker run -d --name replica --network shop -l netpipe.replicas=true "${volume[@]}" nginx
    here docker run -d --name reader --network shop -v data:/data:ro nginx
  done
  eventually leads_to replica 'h1 h2'
  eventually leads_to reader 'h1 h2'

  # Without the store, a host keeps the names that it has, and gets no other.
  machine=h2
  on h2 docker stop first
  on h2 docker create --name newcomer --network shop "${volume[@]}" nginx
  machine=h1 cut_power
  here docker start first
  fails here docker start newcomer
}

# A rename cannot be refused, like a start before Docker 28.
a_name_that_is_split_already_keeps_leading_to_the_first() {
  local machine=h2
  create_two_hosts
  machine=h1 serve db --network shop -v data:/data
  serve second --network shop -v data:/data
  serve client --network shop
  eventually leads_to db h1

  forget_claims
  eventually shows /h1/:names/shop/db list_claims

  here docker rename second db
  eventually shows 'does not lead to container .db. on .h2.' print_status
  leads_to db h1
  on h1 docker stop db
  eventually leads_to db ''
  eventually is_kept_from client db

  on h1 docker rm db
  eventually omits /h1/ list_claims
  eventually shows 'a restart of .db. gives it the name' print_status
  here docker restart db
  eventually says client db second
}

a_container_that_never_had_a_name_does_not_block_it() {
  local machine label=com.docker.compose
  create_two_hosts
  machine=h1
  here docker network create blog
  on h2 netpipe network add blog
  eventually here netpipe network show blog
  here docker run --name namesake --network blog -v data:/data \
    -l $label.project=blog -l $label.service=db -l $label.config-hash=1 nginx true
  serve witness --network shop -p 8080:80 -v data:/data
  forget_claims
  eventually shows /h1/:names/:adopted list_keys
  omits '/db$' list_claims

  # The second pass shows that the first is over.
  here docker network connect shop namesake
  for _ in 1 2; do
    here netpipe kv del /netpipe/v1/peers/h1/:names/shop/witness
    stop_daemon h1 agent
    start_agent h1
    eventually shows /shop/witness list_claims
  done
  on h2 docker run -d --name db --network shop -v data:/data nginx

  fails here docker run -d --name clash --network shop -p 8080:80 -v data:/data nginx
  eventually omits /clash list_claims
  on h2 docker run -d --name clash --network shop -v data:/data nginx
}

"$1"
