#!/usr/bin/env bash
# scene: a host with one of everything, in a machine of scripts/boot whose eth0 has its address.
#   scene make          set netpipe up, and make the links and the containers
#   scene member        make the host's own store the member of a cluster
#   scene state         print what has to be the same after a boot; fails while an address is missing
#   scene check         fails unless netpipe finds nothing to repair, and the direct route carries traffic
#   scene reach STATE   on the LAN: fails unless every address of that state answers
#   scene plain         for scripts/bench: the same containers without netpipe
set -Eeuo pipefail
PATH=$PATH:/usr/sbin:/sbin
trap 'echo "scene: line $LINENO failed: $BASH_COMMAND" >&2' ERR

of_docker=(hooked by-hand driven leased) of_podman=(first second)

run() { docker run -d --restart always --name "$@" busybox; }

# quadlets LINE…: they start in the other order than at a boot.
quadlets() {
  local name
  mkdir -p /etc/containers/systemd
  for name in "${of_podman[@]}"; do
    printf '%s\n' '[Container]' Image=localhost/busybox "ContainerName=$name" Network=none "$@" \
      '[Install]' WantedBy=multi-user.target >"/etc/containers/systemd/$name.container"
  done
  systemctl daemon-reload
  systemctl start second
  systemctl start first
}

make_all() {
  local said
  images
  netpipe setup
  netpipe bridge add br0
  # As a user would, it runs the commands with which netpipe says to configure the network manager.
  said=$(netpipe bridge port add br0 eth0 --take-address 2>&1 >/dev/null) || { echo "$said" >&2; false; }
  sed '1,/run these commands/d' <<<"$said" | bash -ex
  timeout 60 sh -c 'until ip route get 198.51.100.1 | grep "br0 src 192.0.2.10 "; do sleep 0.2; done'
  netpipe network add app --bridge br1 --subnet 10.1.0.0/24
  netpipe tunnel add vxlan vx10 --remote 192.0.2.1 --vni 10 --bridge br1
  netpipe direct-route add 10.4.0.0/24 via 192.0.2.1
  # This address is free in the end, so a container that loses its own shows it.
  netpipe ip reserve app 10.1.0.2
  netpipe ip reserve app 10.1.0.1 # Docker's driver never chooses it
  run hooked --network none --device netpipe/net=app
  run by-hand --network none
  netpipe attach by-hand br1 auto --network app
  run driven --network app
  run leased --network none --device netpipe/net=label --label netpipe.attach='br0 dhcp'
  quadlets AddDevice=netpipe/net=app
  netpipe ip release app 10.1.0.2
}

plain() {
  images
  docker network create --internal app
  run hooked --network none
  run by-hand --network none
  run driven --network app
  run leased --network none
  quadlets
}

# global NAME: the IPv4 addresses in a list of `ip -o addr`, each with the name. There must be one.
global() { grep -v ' lo ' | grep -oE 'inet [0-9.]+' | sed "s/^inet/address $1/"; }

state() {
  local name
  ip -o -4 addr show br0 | global host
  for name in "${of_docker[@]}"; do docker exec "$name" ip -o -4 addr | global "$name"; done
  for name in "${of_podman[@]}"; do podman exec "$name" ip -o -4 addr | global "$name"; done
  netpipe ip list app | awk 'NR > 1 {print "registered", $2}'
  iptables -S | grep '^-P'
  ip6tables -S | grep '^-P'
  sysctl net.ipv4.ip_forward net.ipv6.conf.all.forwarding
}

reach() {
  local word name address
  # The other end of the tunnel and of the direct route. A power cut takes them away.
  if ! ip link show vx10 &>/dev/null; then
    ip link add vx10 up type vxlan id 10 remote 192.0.2.10 dstport 4789
    ip addr add 10.1.0.254/24 dev vx10
    ip addr add 10.4.0.1/32 dev lo
  fi
  while read -r word name address; do
    [[ $word != address ]] || ping -q -c 1 -W 1 "$address" >/dev/null || { echo "$name is silent" >&2; false; }
  done <<<"$1"
}

case ${1-} in
  make) make_all ;;
  member) netpipe setup --member -- --name a ;;
  state) state ;;
  check)
    netpipe check
    grep -x 0 /proc/sys/net/ipv6/conf/br0/disable_ipv6
    ip route show 10.4.0.0/24 | grep 'via 192.0.2.1 '
    ping -q -c 1 -W 1 10.4.0.1
    ;;
  reach) reach "$2" ;;
  plain) plain ;;
  *) sed -n '2,8s/^# //p' "$0" >&2; exit 2 ;;
esac
