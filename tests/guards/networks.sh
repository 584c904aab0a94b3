#!/usr/bin/env bash
# A network of `network add` is the same through each entry point, and beside the engines' networks of the last release.
# shellcheck source=tests/guards/lib.bash
. "$(dirname "$0")/lib.bash"

current_program=$PROGRAM
# shellcheck disable=SC2016 # for the shell in the container
SERVE='echo $0 >/tmp/index.html; exec httpd -f -h /tmp'

# Each container is named after its entry point. Docker's networks always have their server at 127.0.0.11.
# name     engine  container    port  server
TABLE='
attached   docker  attached     8081  10.1.0.1
hook       docker  shop-hook-1  8082  10.1.0.1
device     docker  device       8083  10.1.0.1
driver     docker  driver       8084  127.0.0.11
plugin     podman  plugin       8085  10.1.0.1'

# Runs in a container. It prints the facts that must be equal, and the index of the link's host end.
# shellcheck disable=SC2016
DESCRIBE='
set -- $(ip -o -4 address show scope global); link=$2 address=${4%/*}
echo "subnet ${address%.*}/${4#*/}, $(ip -o -4 address show scope global | wc -l) address, mtu $(cat /sys/class/net/$link/mtu)"
ip -4 route | grep ^default | cut -d " " -f 1-3
grep -m 1 ^nameserver /etc/resolv.conf
[ "$(hostname -i)" != $address ] || echo own hostname
echo $(for name in $0; do timeout 5 wget -qO- http://$name/; timeout 5 wget -qO- http://$name.netpipe.internal/; done)
timeout 5 wget -qO- http://outside.test/
nslookup -type=a stranger. | grep -o NXDOMAIN
cat /sys/class/net/$link/iflink'

# describe ENGINE CONTAINER PORT
describe() {
  local facts port
  facts=$(here "$1" exec "$2" sh -c "$DESCRIBE" "$(awk '{print $1}' <<<"$TABLE")")
  sed '$d' <<<"$facts"
  port=$(here ip -j link | jq -r ".[] | select(.ifindex == ${facts##*$'\n'}).ifname")
  echo "vlan $(here ovs-vsctl get port "$port" tag)"
  curl -fsS -m 5 --noproxy '*' "http://192.0.2.1:$3/"
}

# is_as_expected NAME ENGINE CONTAINER PORT SERVER
is_as_expected() {
  diff - <(describe "${@:2:3}") <<END
subnet 10.1.0/24, 1 address, mtu 1400
default via 10.1.0.1
nameserver $5
own hostname
attached attached hook hook device device driver driver plugin plugin
outside
NXDOMAIN
vlan 10
$1
END
}

# Claims that each row is as expected, and that the addresses are the same as at the first call.
all_are_alike() {
  local row
  while read -ra row; do
    ((${#row[@]} == 0)) || eventually is_as_expected "${row[@]}"
  done <<<"$TABLE"

  here netpipe dns --tenant acme | awk '$1 ~ /^(attached|hook|device|driver|plugin)$/ {print $1, $3}' >addresses.now
  [[ -e addresses ]] || cp addresses.now addresses
  (($(wc -l <addresses) == 5))
  diff addresses addresses.now
}

each_entry_point_gives_a_vlans_container_the_same() {
  local always=(-d --restart always) server=(nginx sh -c "$SERVE")
  create_outside
  start dnsmasq.log dnsmasq -k -C /dev/null -u root --pid-file= --no-resolv --no-hosts --local=/#/ \
    --host-record=outside.test,203.0.113.1
  create_connected_host
  echo nameserver 192.0.2.254 >h1/etc/resolv.conf
  start_open_vswitch h1
  install_podman
  add_network acme --tenant acme --bridge ovs0 --vlan 10 --subnet 10.1.0.0/24 --mtu 1400
  add_network emca --tenant emca --bridge ovs0 --vlan 20 --subnet 10.1.0.0/24
  serve stranger --network emca --restart always

  here docker run "${always[@]}" --name attached --network none "${server[@]}" attached
  here netpipe attach attached acme -p 8081:80
  services=hook service_settings="network_mode: none, restart: always, hostname: box, command: [sh, -c, '${SERVE/\$0/hook}']" \
    up 'attach hook acme -p 8082:80'
  here docker run "${always[@]}" --name device --network none --device netpipe/net=acme --label netpipe.publish=8083:80 \
    "${server[@]}" device
  here docker run "${always[@]}" --name driver --network acme -p 8084:80 "${server[@]}" driver
  here podman run -d --name plugin --stop-signal KILL --network acme --ip 10.1.0.50 -p 8085:80 localhost/busybox sh -c "$SERVE" plugin
  all_are_alike

  here docker restart attached shop-hook-1 device driver
  here podman restart plugin
  all_are_alike

  power_cycle h1
  here ip route add default via 192.0.2.254
  here podman start plugin
  all_are_alike
  is_well
}

switch_program() {
  local suffix
  stop_daemon h1 agent
  for suffix in '' -member; do here mount --bind -o ro "$1$suffix" "/usr/local/bin/netpipe$suffix"; done
  start_netpipe
}

print_network_id() { here ask_docker "networks/$1" | jq -r .Id; }
has_no_way_out() { omits default here "$1" exec "$2" ip route; }

plain_networks_outlast_an_upgrade_and_a_rollback() {
  local users name subnet=(--subnet 10.0.0.0/24)
  create_outside
  PROGRAM=$NETPIPE_TEST_OLD_PROGRAM create_connected_host
  install_podman
  for name in acme emca idle; do here netpipe network add $name --bridge br-$name "${subnet[@]}"; done
  eventually here ask_docker networks/acme
  # A sync that is still queued may bring netpipe's own network back between the two commands.
  eventually here sh -c "docker network rm acme
    docker network create -d netpipe -o network=acme --internal --ipam-driver netpipe --ipam-opt network=acme ${subnet[*]} acme"
  users=$(print_network_id acme)
  serve old --network acme

  switch_program "$current_program"
  for name in emca idle; do eventually here ask_docker networks/$name; done
  eventually here podman network exists emca
  serve new --network emca
  here podman run -d --name pod --stop-signal KILL --network emca localhost/busybox sleep 600
  shows '^new$' here podman exec pod wget -qO- "http://$(address_of new)/"
  has_no_way_out docker new
  has_no_way_out podman pod
  shows "^$users\$" print_network_id acme
  is_well

  switch_program "$NETPIPE_TEST_OLD_PROGRAM"
  here docker stop old new
  here netpipe check --repair
  here docker start old new
  here podman restart pod
  shows '^new$' here podman exec pod wget -qO- "http://$(address_of new)/"
  has_no_way_out docker new
  here netpipe network del idle
  is_well
}

# The project's own network replaces netpipe's at each `up`, and gives way again after `down`.
compose_declares_a_plain_network() {
  create_outside
  create_connected_host
  add_network acme --bridge br0 --subnet 10.0.0.0/24
  cat >shop.yaml <<END
services:
  web: {image: nginx, networks: [acme]}
networks:
  acme:
    name: acme
    driver: netpipe
    driver_opts: {network: acme}
    internal: true
    ipam: {driver: netpipe, config: [{subnet: 10.0.0.0/24}]}
END
  for _ in 1 2; do
    compose up -d
    has shop-web-1 'br0 10.0.0.[0-9]+/24'
    compose down
    eventually shows netpipe.mirror here ask_docker networks/acme
  done
}

compose_5_declares_a_plain_network() { compose_declares_a_plain_network; }

"$1"
