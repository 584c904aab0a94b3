# shellcheck shell=bash
# The hints of bridges, their ports, and direct routes.

attach_web
try netpipe bridge del br0
follow 'netpipe list'
prints 'netns:web.*br0'

netpipe bridge add br1; add_lan --nat
try netpipe bridge del br1
follow 'netpipe network del'; again
lacks host br1

netpipe bridge add br0; attach_web --state-dir other
try netpipe bridge del br0
follow 'netpipe bridge show'
prints np

netpipe bridge add br0; attach_web; lose_records
try netpipe bridge del br0
follow 'netpipe check --repair'
shows netns:web netpipe list

netpipe bridge add br0; attach_web; lose_records
try netpipe bridge del br0
follow 'netpipe gc --force'; again
lacks host br0

netpipe bridge add br0
try netpipe bridge show nothing
follow 'netpipe bridge list'
prints br0

netpipe bridge add br0; add_nic
try netpipe bridge add eth1
follow 'netpipe bridge list'
prints br0

add_nic
try netpipe bridge port add br0 eth1
follow 'netpipe bridge add'; again
has host 'eth1@.*master br0'

add_nic; netpipe bridge add br0; netpipe bridge port add br0 eth1; ip address add 10.7.0.1/24 dev eth1
try netpipe bridge port add br0 eth1 --take-address
follow 'netpipe bridge port del'; again
has host 'br0 *inet 10.7.0.1'

add_nic; netpipe bridge add br0; netpipe bridge port add br0 eth1; ip link set eth1 nomaster
try netpipe bridge port add br0 eth1
follow 'netpipe check --repair'
has host 'eth1@.*master br0'

netpipe bridge add br0; attach_web --host-ifname toweb
try netpipe bridge port del br0 toweb
follow 'netpipe detach' TARGET=netns:web IFNAME=eth1
lacks host toweb

netpipe bridge add br1; attach_web --host-ifname toweb
try netpipe bridge port add br1 toweb
follow 'netpipe list'
prints netns:web

add_uplink; netpipe bridge add br0; netpipe bridge port add br0 eth0 --take-address
try netpipe bridge del br0
follow 'netpipe bridge port del'; again
lacks host br0; reaches router 192.0.2.1

add_nic; netpipe bridge add br0; netpipe bridge add br1; netpipe bridge port add br0 eth1
try netpipe bridge port add br1 eth1
follow 'netpipe bridge port del'; again
has host 'eth1@.*master br1'

add_uplink; ip link add br0 up type bridge
try netpipe bridge port add br0 eth0 --take-address
ip address flush dev eth0; ip address add 192.0.2.1/24 dev br0; follow 'netpipe bridge port add'
reaches router 192.0.2.1

add_uplink; add_nic; ip address add 10.7.0.1/24 dev eth1; netpipe bridge add br0; netpipe bridge port add br0 eth0 --take-address
try netpipe bridge port add br0 eth1 --take-address
follow 'netpipe bridge port del'; again
has host 'br0 *inet 10.7.0.1'; reaches router 192.0.2.1

add_nic; netpipe bridge add br0 --port eth1
try netpipe attach netns:web phys:eth1 10.0.0.5/24
follow 'netpipe bridge port del'; again
has web 10.0.0.5

add_uplink; netpipe bridge add br0
try netpipe bridge add br0 --port eth0
follow 'netpipe bridge port add'
has host 'br0 *inet 192.0.2.1'; reaches router 192.0.2.1

add_uplink; netpipe bridge add br0; iptables -P INPUT DROP; iptables -A INPUT -i eth0 -j ACCEPT
try netpipe bridge port add br0 eth0 --take-address
follow 'netpipe bridge port add'
has host 'br0 *inet 192.0.2.1'

add_nic; netpipe bridge add br0 --port eth1; ip link del eth1
try netpipe check --repair
follow 'netpipe bridge port del'
netpipe check

ip link add br0 up type bridge; attach_web; ip link del br0
try netpipe status
follow 'netpipe bridge add'; netpipe check --repair
has host 'master br0'

attach_web
try netpipe bridge add br0 --address 10.0.0.5/24
follow 'netpipe ip list'
prints '10.0.0.5.*netns:web'

start_ovs; add_nic
try netpipe bridge port add ovs0 eth1
follow 'netpipe bridge add'
shows eth1 ovs-vsctl list-ports ovs0

start_ovs; add_nic; netpipe bridge add ovs:ovs0 --port eth1
try netpipe attach netns:web phys:eth1 10.0.0.5/24
follow 'netpipe bridge port del'; again
has web 10.0.0.5

start_ovs
try netpipe bridge add ovs0 --ovs --datapath system
follow 'netpipe bridge del'
omits ovs0 ovs-vsctl list-br

start_ovs; add_nic
try netpipe bridge add eth1 --ovs
follow 'netpipe bridge list'
prints ovs0

start_ovs; add_nic; netpipe bridge add ovs:ovs0 --port eth1
try netpipe vlan add ovs0 eth7 10
follow 'netpipe bridge show'
prints eth1

start_ovs; add_uplink
try netpipe tunnel add vxlan vx1 --vni 1 --remote 192.0.2.254 --bridge ovs0 --mtu 1300
follow 'netpipe attach' -- netns:web ovs0 10.0.0.5/24 --mtu 1300
has web 'mtu 1300'

start_ovs; add_uplink; netpipe tunnel add vxlan vx1 --vni 1 --remote 192.0.2.254 --bridge ovs0 --trunk 10
try netpipe vlan add ovs0 vx1 20 --untagged
follow 'netpipe tunnel add' -- vxlan vx1 --vni 1 --remote 192.0.2.254 --bridge ovs0 --vlan 20 --exact
shows 'tag: 20' ovs-vsctl show

netpipe bridge add br0; add_nic
try netpipe vlan add br7 eth1 10
follow 'netpipe bridge list'
prints br0

start_ovs; add_uplink; netpipe tunnel add vxlan vx1 --vni 1 --remote 192.0.2.254 --bridge ovs0
try netpipe bridge del ovs0
follow 'netpipe tunnel del'; again
omits ovs0 ovs-vsctl list-br

add_uplink; netpipe direct-route add 10.9.0.0/24 via 192.0.2.254 --dev eth0; netpipe bridge add br0
try netpipe bridge port add br0 eth0 --take-address
follow 'netpipe direct-route del'; again
has host 'br0 *inet 192.0.2.1'

add_uplink; netpipe direct-route add 10.9.0.0/24 via 192.0.2.254
try netpipe direct-route add 10.9.0.0/24 via 192.0.2.3
follow 'netpipe direct-route del'; again
has host '10.9.0.0/24 via 192.0.2.3'
