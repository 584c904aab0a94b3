#!/usr/bin/env bash
# The blocks for bridges and the LAN, on a machine that boots. NetworkManager has a lease for its eth0.
# shellcheck source=tests/pages/lib.bash disable=SC2016
. "$(dirname "$0")/lib.bash"
# The machine has no udev, whose rules keep NetworkManager away from veth pairs on a real host.
only_eth0=/etc/NetworkManager/conf.d/only-eth0.conf
printf '[keyfile]\nunmanaged-devices=*,except:interface-name:eth0\n' >$only_eth0
nmcli general reload conf

images
image nginx 'echo welcome >index.html; exec httpd -f'
netpipe setup

# The running kernel may have no VLAN filtering, and no engine runs beside the tests' other kernels.
vlan=
ip link add probe type bridge vlan_filtering 1 && ip link del probe || vlan='s/ (-o vlan=|--vlan )[12]0//'

## Bridges
block docs/engines.md 'netpipe network add shop' "$vlan"
serves localhost:8080
shows ' 10\.0\.0\.5/24' docker exec web ip -4 address

start events.log block docs/agent.md 'netpipe events' '1!d'
block docs/agent.md 'netpipe events' 1d
shows br0 netpipe agent status
netpipe agent resume br0
retry sh -c 'ip link set br0 down; grep repaired events.log'
remove_containers
netpipe network del lab

block docs/engines.md 'mkdir -p /usr/local/libexec/netavark' "$vlan
  s/IMAGE/busybox ip -4 address/" >podman.log
shows ' 10\.0\.1\.5/24' cat podman.log
podman rm -af
podman network rm office

mkdir -p /opt/cni/bin
block docs/cni.md 'ln -s'
shows '"1.1.0"' sh -c 'echo "{\"cniVersion\": \"1.0.0\"}" | CNI_COMMAND=VERSION /opt/cni/bin/netpipe'

## The LAN
for name in web db; do docker run -d --name $name --network none nginx; done
block docs/lan.md 'netpipe attach web eth0'
retry docker exec db ping -c 1 -W 1 192.0.2.77
netpipe detach web
block docs/lan.md 'docker run -d --network none'
for name in web "$(docker ps -lq)"; do retry docker exec "$name" ping -c 1 -W 1 192.0.2.1; done
netpipe detach web
netpipe detach db

block docs/engines.md 'docker network create -d macvlan'
docker run -d --name printer --network lan nginx
retry docker exec printer ping -c 1 -W 1 192.0.2.1
shows "$(address printer lan)" netpipe ip list
docker rm -f printer
docker network rm lan

block docs/pipework.md 'ln -s'
pipework br1 web 10.7.0.5/24
shows ' 10\.7\.0\.5/24' docker exec web ip -4 address

## A topology, on an empty host
netpipe setup --undo --all --yes
netpipe setup
fenced yaml docs/topology.md 'version: 1'$'\n''name: site' >site.yaml
shows 'www' block docs/topology.md 'netpipe plan'
retry netpipe plan -f site.yaml --exit-code
serves localhost:8080
remove_containers

## A bridge of NetworkManager's
netpipe setup --undo --all --yes
rm $only_eth0
nmcli general reload conf
netpipe setup
netpipe bridge add br0
netpipe bridge port add br0 eth0 --take-address
fenced ini docs/lan.md '# /etc/NetworkManager' >/etc/NetworkManager/conf.d/netpipe-br0.conf
block docs/lan.md 'nmcli general reload'
retry shows '^eth0:connected:netpipe-eth0$' nmcli -g DEVICE,STATE,CONNECTION device
retry shows ' dev br0 ' ip route get 192.0.2.1
retry ping -c 1 -W 1 192.0.2.1
retry netpipe check
