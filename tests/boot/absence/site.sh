#!/usr/bin/env bash
# site: a site and its clients in the network `shop`, in machines of scripts/boot.
#   site backend NAME ADDRESS   start a backend of the service `app`
#   site clients [OPTION…]      start the proxies and the clients' containers, with these options of resolv.conf
#   site ask CLIENT QUESTION    make one request, and print its answer
#   site load CLIENT QUESTION…  ask in turn while /run/load/on exists, and add each request to /run/load/log
set -euo pipefail

musl=(-v /usr/local/bin/lookup-musl:/bin/lookup-musl)
options=()
[[ ! -s /site/options ]] || read -ra options </site/options
shop=(--network shop "${options[@]/#/--dns-option=}")

backend() {
  docker run -d --name "$1" --network shop --ip "$2" --expose 80 --stop-signal KILL -l netpipe.service=app \
    -l traefik.enable=true -l 'traefik.http.routers.app.rule=PathPrefix("/")' \
    -l traefik.http.services.app.loadbalancer.server.port=80 busybox sh -c 'echo app >index.html; exec httpd -f'
}

# cni COMMAND NAMESPACE
cni() {
  CNI_COMMAND=$1 CNI_CONTAINERID=$2 CNI_NETNS=/run/netns/$2 CNI_IFNAME=eth0 CNI_PATH=/usr/local/bin netpipe \
    <<<'{"cniVersion": "1.0.0", "name": "shop", "type": "netpipe", "network": "shop"}'
}

# start ENGINE NAME ARGUMENT…
start() {
  "$1" run -d --name "$2" "${shop[@]}" --stop-signal KILL "${@:3}"
  "$1" inspect -f '{{.State.Pid}}' "$2" >"/site/$2.pid"
}

proxies() {
  # nginx has the short name, which is also a public one.
  cat >/site/nginx.conf <<'END'
daemon off; pid /run/nginx.pid; error_log stderr; events {}
http { access_log off; server {
  resolver 127.0.0.11;
  location / { set $backends tasks.app; proxy_pass http://$backends; }
} }
END
  # Without lb_try_duration, so that no second attempt hides a failure.
  cat >/site/Caddyfile <<'END'
:80 {
  reverse_proxy {
    dynamic a tasks.app.netpipe.internal 80 {
      refresh 1s
    }
  }
}
END
  start docker nginx -p 8001:80 -v /site:/site apps nginx -c /site/nginx.conf
  start docker caddy -p 8002:80 -v /site:/site apps caddy run --config /site/Caddyfile
  start docker traefik -p 8003:80 -v /usr/local/bin/traefik:/bin/traefik -l netpipe.discovery=true apps traefik \
    --providers.docker.endpoint=tcp://127.0.0.11:2375 --providers.docker.exposedByDefault=false \
    --global.checkNewVersion=false
}

clients() {
  mkdir -p /site /etc/netns/cni
  echo "$*" >/site/options
  shop+=("${@/#/--dns-option=}")
  docker import /apps.tar apps
  tar -C / -xf /apps.tar ./usr/local/bin/lookup-musl
  rm /apps.tar
  images podman
  proxies
  start docker glibc apps sleep infinity
  start docker glibc-tcp --dns-option use-vc apps sleep infinity
  start docker musl "${musl[@]}" busybox
  start docker discovery -l netpipe.discovery=true busybox
  start podman podman "${musl[@]}" busybox
  ip netns add cni
  ip netns add brief
  cni ADD cni | jq -r '"nameserver " + .dns.nameservers[]' >/etc/netns/cni/resolv.conf
  echo "options $*" >>/etc/netns/cni/resolv.conf
}

# inside CONTAINER CMD…: it costs a fiftieth of `docker exec`.
inside() { nsenter -t "$(<"/site/$1.pid")" -n -m "${@:2}"; }

get() { busybox wget -T 60 -qO- "http://198.18.1.10:$1"; }

run_and_stop() {
  local id
  id=$("$1" run -d "${shop[@]}" --stop-signal KILL busybox) && "$1" stop "$id" >/dev/null && "$1" rm "$id" >/dev/null
}

ask() {
  case $1 in
    glibc | glibc-tcp) inside "$1" lookup-glibc "$2" ;;
    musl | podman) inside "$1" /bin/lookup-musl "$2" ;;
    cni) ip netns exec cni lookup-musl "$2" ;;
    newcomer) docker run --rm "${shop[@]}" "${musl[@]}" busybox lookup-musl "$2" ;;
    nginx) get 8001 ;;
    caddy) get 8002 ;;
    traefik) get 8003 ;;
    discovery) inside "$1" /bin/wget -T 60 -qO- 127.0.0.11:2375/containers/json | grep -oE '10\.1\.0\.10[12]' ;;
    docker-run | podman-run) run_and_stop "${1%-run}" ;;
    # A runtime calls DEL after a failed ADD too.
    cni-add) if cni ADD brief >/site/cni.out; then cni DEL brief; else cat /site/cni.out; cni DEL brief; false; fi ;;
  esac
}

load() {
  local client=$1 questions=("${@:2}") pause=0.1 nth question began answer status
  [[ $client != @(newcomer|*-run|*-add) ]] || pause=1
  for ((nth = 0; ; nth++)); do
    [[ -e /run/load/on ]] || return 0
    question=${questions[nth % ${#questions[@]}]} began=$EPOCHREALTIME status=0
    answer=$(ask "$client" "$question" 2>&1) || status=$?
    echo "$began $EPOCHREALTIME $client $question $status ${answer//$'\n'/ }" >>/run/load/log
    sleep "$pause"
  done
}

case ${1-} in
  backend | clients | ask | load) "$@" ;;
  *) sed -n '2,6s/^# //p' "$0" >&2; exit 2 ;;
esac
