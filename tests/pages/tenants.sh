#!/usr/bin/env bash
# The blocks for tenants on one host with Docker and Podman, on a machine that boots.
# shellcheck source=tests/pages/lib.bash disable=SC2016
. "$(dirname "$0")/lib.bash"
images
image nginx 'echo welcome >index.html; exec httpd -f'

## Tenants
netpipe setup
shows '^welcome$' block docs/tenants.md 'netpipe network add shop' '$s/^/retry /'
serves localhost:8080

block docs/engines.md 'docker network create -d netpipe -o network=shop'
docker run -d --name db --network shop2 nginx
retry shows '^welcome$' docker exec db wget -T 2 -qO- web

block docs/access.md 'netpipe attach host net:shop' '$d'
serves "$(address web shop)"
block docs/access.md 'netpipe attach host net:shop' '$!d'
omits '^ *host ' netpipe list

start podman.log block docs/engines.md 'podman run --network shop' 's/IMAGE/--stop-signal KILL busybox/'
retry docker exec web ping -c 1 -W 1 www
podman rm -af

block docs/engines.md 'docker network create -d netpipe -o tenant=acme'
shows ' 10\.5\.0\.' docker run --rm --network vault busybox ip -4 address
block docs/shape.md 'netpipe tenant set acme --rate' '1!d'
shows 100mbit netpipe tenant show acme
block docs/shape.md 'netpipe tenant set acme --rate' 1d
omits 100mbit netpipe tenant show acme
block docs/shape.md 'netpipe tenant set acme --max-connections' '1!d'
shows 50000 netpipe tenant show acme --json
block docs/shape.md 'netpipe tenant set acme --max-connections' 1d
omits 50000 netpipe tenant show acme --json

## Looking at the host
retry shows 'web' block docs/troubleshooting.md 'netpipe doctor'
block docs/monitoring.md 'netpipe graph >'
shows '>web<' cat network.svg
start top.log terminal '' block docs/monitoring.md 'netpipe top' '1!d'
retry shows web cat top.log
kill "$(pgrep -xf 'netpipe top')"
shows '^netpipe_.*"web"' block docs/monitoring.md 'netpipe top' 1d

# The block's comments are the lines to type into the editor.
fenced sh docs/monitoring.md 'systemctl edit' | sed -n 's/^# //p' >override.conf
program editor "for file; do :; done; cat $WORK/override.conf >\"\$file\""
terminal '' block docs/monitoring.md 'systemctl edit netpipe-agent'
retry shows '^netpipe_' curl -fsS -m 5 127.0.0.1:9273/metrics

block docs/access.md 'netpipe network add shop --in watch' '1!d'
retry shows '80 from db' sh -c 'docker exec db wget -T 2 -qO- web && netpipe denied --suggest'
block docs/access.md 'netpipe network add shop --in watch' '1d; s/--suggest blog/--suggest web/'
shows '80 from db' cat compose.override.yaml
block docs/monitoring.md 'netpipe graph --access'
shows '>db<' cat access.svg
netpipe network add shop --in any --out any

## The firewall
host far 192.168.7.2/24
ip address add 192.168.7.1/24 dev switch
on far ip route add default via 192.168.7.1
retry docker exec web ping -c 1 -W 1 192.168.7.2
block docs/firewall.md "nft 'add table inet mine"
fails docker exec web ping -c 1 -W 1 192.168.7.2
nft delete table inet mine

# leaves_by LINK SOURCE: claims that a ping of `web` to the LAN's router leaves by that link, with that source address.
leaves_by() {
  start capture.log tcpdump -lni "$1" -c 1 icmp and src "$2"
  retry sh -c 'docker exec web ping -c 1 -W 1 192.0.2.1; grep "echo request" capture.log'
}
ip address add 192.0.2.11/24 dev eth0
block docs/firewall.md "nft 'add table ip mine"
leaves_by eth0 192.0.2.11
nft delete table ip mine

block docs/reference-tenants.md 'rm /var/lib/netpipe/uplinks'
shows /18 readlink /var/lib/netpipe/uplinks
serves localhost:8080
remove_containers shop2 vault

## A database for two tenants
docker run -d --name web --network shop nginx
block docs/tenants.md 'netpipe network add blog' 's/IMAGE/busybox httpd -f -p 5432/; s/^docker network/retry &/'
docker run -d --name wiki --network blog nginx
for client in web wiki; do retry docker exec "$client" nc -w 2 db 5432; done
fails docker run --rm --network blog busybox nc -w 2 db 5432
fails docker exec wiki wget -T 2 -qO- "$(address web shop)"

## Another address, and a capture
# The block's address is one of this network, which was the first to get a default subnet.
block docs/changes.md 'docker network disconnect'
shows ' 10\.64\.0\.50/' docker exec web ip -4 address
start live.log block docs/troubleshooting.md 'netpipe exec web' '1!d; s/$/ -l -c 1 port 80/'
start saved.log block docs/troubleshooting.md 'netpipe exec web' '1d; s/ -w / -c 1 -w /'
retry sh -c 'docker exec web wget -T 2 -qO- 127.0.0.1 && grep "\.80: Flags" live.log && tcpdump -nr web.pcap | grep "\.80"'
remove_containers

## Exits
ip address add 2001:db8::11/64 dev eth0 nodad
ip link add wg0 up type veth peer name tun0
ip link set tun0 up
ip address add 10.98.0.2/24 dev wg0
ip address add 10.99.0.2/24 dev tun0
ip route add default via 10.98.0.1 metric 998
ip route add default via 10.99.0.1 metric 999
block docs/tenants.md 'netpipe network add mail' '$d'
shows tun0 netpipe tenant show private --json
docker run -d --name web --network mail nginx
leaves_by eth0 192.0.2.11
block docs/tenants.md 'netpipe network add mail' '$!d'
omits tun0 netpipe tenant show private --json
ip link del wg0

# The other host is the VPN's gateway, and has the address of the public DNS server.
on far ip address add 9.9.9.9/32 dev lo
start dns.log on far dnsmasq -k -C /dev/null -R -h -u root --pid-file= --host-record=behind.test,203.0.113.7
ip route add default via 192.168.7.2 metric 999
netpipe tenant set private --exit switch
retry shows 203.0.113.7 block docs/tenants.md 'docker run --network private' 's/IMAGE/busybox nslookup -type=a behind.test/'
