# shellcheck shell=bash
# The hints of networks, tenants, addresses, names and services.

try netpipe network add shop --subnet 10.1.0.0/24
follow 'netpipe network add'
shows shop netpipe tenant list

start_ovs; netpipe network add lan --bridge ovs0 --vlan 10 --subnet 10.2.0.0/24
try netpipe network add lan --vlan 10
follow 'netpipe network add'
shows lan netpipe tenant list

attach_web
try netpipe network show br0
follow 'netpipe network add' BRIDGE=br0 SUBNET=10.0.0.0/24; again
prints 10.0.0.0/24

add_lan
try netpipe network show nothing
follow 'netpipe network list'
prints '^lan '

add_lan
try netpipe ip reserve lan 10.7.0.9
follow 'netpipe network show'
prints 10.2.0.0/24

add_lan; netpipe ip reserve lan 10.2.0.9
try netpipe ip release lan 10.2.0.8
follow 'netpipe ip list'
prints 10.2.0.9

add_lan; netpipe attach netns:web net:lan
try netpipe network del lan
follow 'netpipe ip list'; prints netns:web
ip netns del web; follow 'netpipe gc'; again

add_lan; netpipe ip reserve lan 10.2.0.200
try netpipe network add lan --bridge br1 --subnet 10.2.0.0/25 --exact
follow 'netpipe ip list'
prints 10.2.0.200

add_shop; netpipe attach netns:web net:shop
try netpipe network add shop --tenant acme --subnet 10.1.0.0/24 --exact
follow 'netpipe network show'; prints netns:web
follow 'netpipe detach'; again; shows acme netpipe tenant list

attach_web
try netpipe network add br0 --bridge br0 --subnet 10.0.0.0/24 --port-security
follow 'netpipe ip list'
prints netns:web

add_lan; netpipe attach netns:web net:lan 10.2.0.5/24
try netpipe network add lan --gateway 10.2.0.5 --nat
follow 'netpipe ip list'
prints '10.2.0.5.*netns:web'

add_nic
try netpipe network add lan --bridge eth1 --subnet 10.2.0.0/24
netpipe network add lan --subnet 10.2.0.0/24; follow 'netpipe attach' TARGET=netns:web
has web 'inet 10.2.0.'; has web macvlan

add_nic
try netpipe network add lan --parent eth1 --port-security --subnet 10.2.0.0/24
add_lan; netpipe bridge add br1; follow 'netpipe bridge port add' -- br1 eth1
has host 'eth1@.*master br1'

add_lan; netpipe attach netns:web net:lan 10.2.0.5/24
try netpipe network add lan --bridge br1 --subnet 10.2.0.0/23 --exact
follow 'netpipe attach' -- netns:web net:lan 10.2.0.5/23
has web 10.2.0.5/23

add_shop
try netpipe tenant show nothing
follow 'netpipe tenant list'
prints shop

add_uplink; ip address add 192.0.2.2/24 dev eth0; add_shop --exit 192.0.2.1
try netpipe network add back --tenant shop --exit 192.0.2.2
follow 'netpipe tenant set'; again
shows 192.0.2.2 netpipe tenant show shop

add_uplink; ip address add 192.0.2.2/24 dev eth0; add_shop --exit 192.0.2.2; netpipe attach netns:web net:shop; ip address del 192.0.2.2/24 dev eth0
try netpipe status
follow 'netpipe tenant set' ADDRESS=192.0.2.1; netpipe check --repair
reaches web 203.0.113.1

add_uplink; start_ovs; add_shop --bridge ovs0 --vlan 10 --default-route=10.1.0.9; netpipe network add back --tenant shop
try netpipe tenant set shop --exit 192.0.2.1
follow 'netpipe tenant set'
omits exit netpipe export

add_uplink; start_ovs; add_shop --bridge ovs0 --vlan 10 --default-route=10.1.0.9; netpipe network add back --tenant shop
try netpipe network add back --exit 192.0.2.1
follow 'netpipe network add'; again
shows 192.0.2.1 netpipe tenant show shop

netpipe bridge add br0; add_shop; netpipe attach netns:web net:shop; lose_records
try netpipe gc
follow 'netpipe gc --force'
retry lacks web 10.1.0.2

add_shop; netpipe attach netns:web net:shop --service api; netpipe host drain h1
try netpipe status
follow 'netpipe host drain'
omits drained netpipe service show api

add_shop; netpipe attach netns:web net:shop --service api
try netpipe host drain h1
follow 'netpipe host drain'
omits drained netpipe service show api

add_shop; netpipe attach netns:web net:shop
try netpipe host drain nothing
follow 'netpipe host list'
prints h1

add_shop; netpipe attach netns:web net:shop --service api
try netpipe service show nothing
follow 'netpipe service list'
prints api

add_shop; netpipe network add acme; netpipe attach netns:web net:shop --service api; netpipe attach netns:db net:acme --service api
try netpipe service show api
follow 'netpipe service show'
prints netns:db

add_shop
try netpipe dns --tenant nothing
follow 'netpipe tenant list'
prints shop

add_shop; netpipe attach netns:web net:shop --alias www
try netpipe dns nothing
follow 'netpipe dns'
prints www

attach_web; start_agent
try netpipe dns
follow 'netpipe bridge add' BRIDGE=br0 ADDRESS/LENGTH=10.0.0.1/24
retry shows 10.0.0.5 ip netns exec web busybox nslookup -type=a web 10.0.0.1

add_shop; netpipe attach netns:web net:shop; netpipe attach netns:db net:shop
try netpipe denied
follow 'netpipe network add' NETWORK=shop
reaches web 10.1.0.3; retry shows 'web +db' netpipe denied

add_shop
try netpipe graph --access --tenant nothing --format dot
follow 'netpipe tenant list'
prints shop

add_shop; netpipe attach netns:db net:shop --service api; address=$(netpipe service show api | grep -om1 '10\.1\.0\.[0-9]*' | head -1); netpipe detach netns:db
try netpipe attach netns:web net:shop "$address/24"
follow 'netpipe gc'; again

add_shop; netpipe attach netns:db net:shop --service api; netpipe detach netns:db
try netpipe status
follow 'netpipe gc'
omits api netpipe service list

add_shop; netpipe attach netns:web net:shop; netpipe attach host net:shop --in none; fails ip netns exec web ping -c 1 -W 1 10.1.0.3
try netpipe denied --suggest
follow 'netpipe attach host'
reaches web 10.1.0.3
