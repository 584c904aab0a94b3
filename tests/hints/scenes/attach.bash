# shellcheck shell=bash
# The hints of attach, detach, shape, check and netns.

add_lan; add_nic
try netpipe attach eth1 web 10.0.0.5/24
follow 'netpipe attach' web=netns:web
has web macvlan

try netpipe attach netns:web db 10.9.0.1/30
follow 'netpipe attach'
has web 10.9.0.1/30; has db veth

try netpipe attach br0 netns:web 10.0.0.5/24
follow 'netpipe attach' …=10.0.0.5/24
has web 10.0.0.5/24

attach_db
try netpipe attach netns:web br0 10.0.0.6/24
follow 'netpipe detach'; again
has web 10.0.0.6/24

add_lan; netpipe ip reserve lan 10.2.0.9
try netpipe attach netns:web net:lan 10.2.0.9/24
follow 'netpipe ip release'; again
has web 10.2.0.9/24

netpipe bridge add br0 --address 10.0.0.1/24
try netpipe attach netns:web br0 auto
follow 'netpipe network add'; again
reaches web 10.0.0.1; lacks web 10.0.0.1/24

try netpipe attach netns:web br0 auto
follow 'netpipe network add' SUBNET=10.0.0.0/24; again
has web 'inet 10.0.0.'

add_lan --range 10.2.0.5-10.2.0.5; netpipe attach netns:db net:lan
try netpipe attach netns:web net:lan
follow 'netpipe ip list'
prints '10.2.0.5.*netns:db'

try netpipe attach netns:web br0 10.0.0.5/24 --default-route
follow 'netpipe network add' IP=10.0.0.1; again
has web 'default via 10.0.0.1'

attach_web
try netpipe attach host br0 10.0.0.1/24
follow 'netpipe bridge add' BRIDGE=br0 ADDRESS=10.0.0.1/24
reaches web 10.0.0.1

add_shop; netpipe network add back --tenant shop --subnet 10.3.0.0/24; netpipe attach host net:shop
try netpipe attach host net:back
follow 'netpipe detach'; again
has host 'inet 10.3.0.'

netpipe attach netns:db veth:netns:web 10.9.0.1/30 --peer-ifname lan0
try netpipe attach netns:web br0 10.0.0.5/24 -i lan0
follow 'netpipe detach'; again
has web 'lan0 *inet 10.0.0.5/24'

attach_web
try netpipe attach netns:web br0 10.7.0.5/24 --mtu 1400
follow 'netpipe detach'
has web 10.7.0.5; lacks web 10.0.0.5

add_nic; netpipe attach netns:db phys:eth1 10.0.0.6/24
try netpipe attach netns:web phys:eth1 10.0.0.5/24
follow 'netpipe detach'; again
has web 10.0.0.5

add_nic; netpipe attach netns:db eth1 10.0.0.6/24
try netpipe attach netns:web phys:eth1 10.0.0.5/24
follow 'netpipe detach'; again
has web 10.0.0.5

add_nic; netpipe attach netns:db eth1 10.0.0.6/24 --mode passthru
try netpipe attach netns:web eth1 10.0.0.5/24
follow 'netpipe detach'; again
has web 10.0.0.5

add_nic; netpipe attach netns:web phys:eth1 10.0.0.5/24; ip link del eth1-wire
try netpipe check --repair
follow 'netpipe detach TARGET' TARGET=netns:web IFNAME=eth1
netpipe check

add_nic; netpipe attach netns:web phys:eth1 10.0.0.5/24; ip link del eth1-wire
try netpipe check --repair
follow 'netpipe detach netns:web'
netpipe check

add_shop; netpipe attach netns:db net:shop -p 8080:80
try netpipe attach netns:web net:shop -p 8080:80
follow 'netpipe detach'; again
shows 'netns:web.*8080:80' netpipe list

try netpipe attach netns:web br0 10.0.0.5/24 -p 8080:80
follow 'netpipe network add'
prints '--nat'

try netpipe attach netns:web br0 10.0.0.5/24 --service api
follow 'netpipe network add' NAME=shop TENANT=acme
netpipe attach netns:web net:shop --service api

add_lan
try netpipe attach netns:web net:office
follow 'netpipe network list'
prints '^lan '

attach_db --network office
try netpipe attach netns:web net:office
follow 'netpipe list'
prints br0

add_shop
try netpipe attach netns:web routed:br0 10.0.0.5/24
follow 'netpipe network list'
prints '^shop '

try netpipe attach netns:nothing br0 10.0.0.5/24
follow 'netpipe netns list'
prints web

add_lan
try netpipe show lan
follow 'netpipe network show'
prints 10.2.0.0/24

attach_db
try netpipe show netns:web
follow 'netpipe list'
prints netns:db

attach_web
try netpipe show netns:web eth7
follow 'netpipe list'
prints eth1

add_lan; netpipe ip reserve lan 10.2.0.9
try netpipe show 10.2.0.9
follow 'netpipe ip list'; prints 10.2.0.9
follow 'netpipe network list'; prints '^lan '

attach_web; attach_db
try netpipe detach netns:web db
follow 'netpipe detach'
lacks web 10.0.0.5; lacks db 10.0.0.6

add_nic; netpipe attach netns:web eth1 10.0.0.5/24 -i lan0
try netpipe detach netns:web eth1
follow 'netpipe detach'
lacks web 10.0.0.5

attach_web
try netpipe detach br0
follow 'netpipe detach'
lacks web 10.0.0.5

add_uplink; start_dhcp_server
try netpipe attach netns:web eth0 dhcp
follow_in_background 'netpipe dhcp hold' TARGET=netns:web
retry eval 'netpipe dhcp list --json | jq -e ".[0].holder"'

add_uplink; start_dhcp_server; netpipe attach netns:web eth0 dhcp; ip netns del web; ip netns add web
try netpipe dhcp renew netns:web
follow 'netpipe check'; again
has web 'inet 192.0.2.1[0-9][0-9]/24'

add_uplink; start_dhcp_server; netpipe attach netns:web eth0 dhcp; ip netns del web
try netpipe dhcp renew netns:web
follow 'netpipe gc'
omits netns:web netpipe list

try ip netns exec web netpipe wait -i lan0 --timeout 0
follow 'netpipe attach' CONTAINER=netns:web 'LINK=br0 10.0.0.5/24'
retry again

ip -n web link add own0 type veth
try netpipe shape netns:web own0 --rate 1mbit
follow 'netpipe list'; follow 'netpipe tc' '…=root tbf rate 1mbit burst 10kb latency 50ms'
has web 'tbf.*dev own0'

attach_web; ip -n web link del eth1
try netpipe shape netns:web --rate 1mbit
follow 'netpipe check'; again
has web tbf

attach_db
try netpipe shape netns:web --rate 1mbit
follow 'netpipe list'
prints netns:db

attach_web; netpipe attach netns:web br1 10.2.0.5/24
try netpipe shape netns:web --rate 1mbit
follow 'netpipe shape' '…=--rate 1mbit'
has web 'tbf.*dev eth1'

attach_web
try netpipe shape --rate 1mbit
follow 'netpipe shape' TARGET=netns:web '…=--rate 1mbit'
has web tbf

attach_web; ip -n web link del eth1
try netpipe check
follow 'netpipe check --repair'; again
has web 10.0.0.5

add_uplink; netpipe attach netns:web eth0 192.0.2.5/24; ip -n web link del eth1; ip -n router address add 192.0.2.5/24 dev lan0
try netpipe check --repair
follow 'netpipe detach'
netpipe check

try netpipe netns del nothing
follow 'netpipe netns list'
prints web

attach_web
try netpipe netns del web
follow 'netpipe detach'; again
omits web ip netns list

try netpipe netns add web
follow 'netpipe netns del'; again

netpipe pipework br0 netns:web 10.0.0.5/24
try netpipe pipework br1 netns:web 10.2.0.5/24
follow 'netpipe attach' -- netns:web br1 10.2.0.5/24 --ifname lan0
has web 'lan0 *inet 10.2.0.5'

attach_web
try netpipe top
follow_in_background 'netpipe stats'
retry grep netns:web followed.log

attach_web
try netpipe stats netns:db
follow 'netpipe stats'
prints netns:web

start_agent; netpipe agent pause
try netpipe status
follow 'netpipe agent resume'
omits paused netpipe agent status

attach_web; start_agent; netpipe agent pause netns:web
try netpipe status
follow 'netpipe agent resume'
omits paused netpipe agent status

attach_web; start_agent
try netpipe agent pause nothing
follow 'netpipe check'
prints netns:web

start_agent
try netpipe agent
follow 'netpipe agent status'
prints pid

try netpipe doctor
follow 'netpipe doctor --all'
(($(wc -l <<<"$result") > $(wc -l <<<"$advice")))

attach_web
try netpipe dhcp renew netns:web eth7
follow 'netpipe list'
prints eth1

netpipe attach netns:web veth:netns:db 10.9.0.1/30; ip netns del db
try netpipe check --repair
follow 'netpipe gc'
netpipe check

add_shop; cp "$NETPIPE_STATE_DIR/kv.redb" .; netpipe attach netns:web net:shop; lose_records; cp kv.redb "$NETPIPE_STATE_DIR"
try netpipe network del shop
follow 'netpipe check --repair'
shows netns:web netpipe list

netpipe bridge add br0; cp "$NETPIPE_STATE_DIR/kv.redb" .; attach_web; cp kv.redb "$NETPIPE_STATE_DIR"
try attach_db
follow 'netpipe check'
prints 'netns:web eth1: ok'

attach_web; lose_records
try netpipe gc
follow 'netpipe check --repair'
shows netns:web netpipe list
