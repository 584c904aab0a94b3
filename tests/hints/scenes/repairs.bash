# shellcheck shell=bash
# The hints after an interrupted command, and for what someone has changed behind netpipe's back.

attach_web; ip -n web link del eth1; killed_at 1 netpipe check --repair
try netpipe gc
follow 'netpipe check'
has web 10.0.0.5

attach_web; killed_at 1 netpipe attach netns:web br0 10.0.0.7/24 -i eth1 --exact
try netpipe bridge add br0 --mtu 1400
follow 'netpipe check'; again
has web 'mtu 1400'

add_uplink; add_tunnel
try env NETPIPE_FAULT=fail:2 netpipe tunnel del vx1
follow 'netpipe gc'
lacks host vx1

add_shop; netpipe attach netns:web net:shop; netpipe attach netns:db net:shop --in none; in_router nft flush ruleset
try netpipe trace netns:web netns:db
follow 'netpipe check'
fails ip netns exec web ping -c 1 -W 1 10.1.0.3

add_shop; netpipe attach netns:web net:shop; netpipe attach netns:db net:shop --in none; in_router nft list ruleset >rules
netpipe attach netns:db net:shop --no-in; in_router nft flush ruleset; in_router nft -f rules
try netpipe trace netns:web netns:db
follow 'netpipe check'; again

add_shop; netpipe attach netns:web net:shop; netpipe attach netns:db net:shop; ip -n web route flush all
try netpipe trace netns:web netns:db
follow 'netpipe exec'; again

add_shop; netpipe attach netns:db net:shop; netpipe attach netns:web br0 10.0.0.5/24 --gateway 10.0.0.1; netpipe attach netns:web net:shop; ip -n web route add 10.1.0.2/31 dev eth1
try netpipe trace netns:web netns:db
follow 'netpipe route'; again

attach_web; netpipe attach netns:db br0 10.7.0.6/24
try netpipe trace netns:web netns:db
follow 'netpipe route' ROUTER=10.0.0.1
has web '10.7.0.0/24 via 10.0.0.1'

add_uplink; netpipe bridge add br0 --address 10.0.0.1/24; attach_web
try netpipe trace netns:web 203.0.113.1
follow 'netpipe network add'; again

add_uplink; add_shop; netpipe network add acme; netpipe attach netns:web net:shop; netpipe attach netns:db net:acme -p 8080:80; listen db 80
try netpipe trace netns:web netns:db 80
follow 'netpipe trace'
prints netns:db

add_uplink; add_shop; netpipe tenant set shop --max-connections 1; netpipe attach netns:web net:shop; listen router 80; start held.log ip netns exec web sh -c 'sleep infinity | busybox nc 203.0.113.1 80'; retry shows 203.0.113.1 ip netns exec web ss -tn state established
try netpipe trace netns:web 203.0.113.1 80
follow 'netpipe tenant set' N=100; again

add_uplink; add_shop; netpipe attach netns:web net:shop; ip route add "$(netpipe doctor --all | grep -oP 'sees tenants in \K[0-9.]+')/24" via 192.0.2.254
try netpipe doctor
follow 'rm '; omits hides netpipe doctor
reaches web 203.0.113.1

attach_web; attach_db; ip -n web link del eth1; ip -n db link del eth1
try netpipe status
status=1 follow 'netpipe check'; prints netns:db

add_uplink; add_tunnel; attach_web
try netpipe status
at=on_h2 follow 'netpipe tunnel list'
prints '^TUNNEL'

add_shop; netpipe attach netns:web net:shop --service api; netpipe host drain h1
try netpipe trace netns:web api:80
follow 'netpipe service show'
prints 'netns:web.*drained'

add_shop; netpipe network add back --tenant shop --subnet 10.3.0.0/24; netpipe attach netns:web net:shop --service api; netpipe attach netns:db net:back --service api; netpipe detach netns:web
try netpipe network del shop
follow 'netpipe service show'
prints netns:db

add_lan
try netpipe attach netns:web net:lan --in none
follow 'netpipe network add' NAME=shop TENANT=acme; netpipe attach netns:web net:shop --in none

attach_web
try netpipe route netns:web add 10.9.0.0/16 via 10.0.0.1
follow 'netpipe attach' -- netns:web br0 10.0.0.5/24 "$(pick --route)"; ip netns del web; ip netns add web; netpipe check --repair
has web '10.9.0.0/16 via 10.0.0.1'

attach_web
try netpipe rule netns:web add from 10.0.0.5 table 7
follow 'netpipe attach' -- netns:web br0 10.0.0.5/24 "$(pick --route SUBNET=10.9.0.0/16 GATEWAY=10.0.0.1 N=7)"; ip netns del web; ip netns add web; netpipe check --repair
shows 'from 10.0.0.5 lookup 7' ip -n web rule

attach_web
try netpipe tc netns:web qdisc add dev eth1 root tbf rate 1mbit burst 10kb latency 50ms
netpipe tc netns:web qdisc del dev eth1 root; follow 'netpipe shape' -- netns:web --rate 1mbit; ip netns del web; ip netns add web; netpipe check --repair
has web 'tbf.*rate 1Mbit'

attach_web
try netpipe bridge add br0 --mtu 1400 --dry-run
follow 'netpipe exec'
has web 'mtu 1400'

add_nic; topology 'bridges: {br0: {ports: [eth1]}}' 'networks: {shop: {tenant: acme}}'; netpipe apply -f site.yaml; topology 'bridges: {br0: {}}'
try netpipe apply -f site.yaml --prune --dry-run
follow 'netpipe network del'
omits shop netpipe network list

netpipe attach netns:db br0 10.0.0.6/24 --host-ifname toweb
try netpipe pipework br0 -l toweb netns:web 10.0.0.5/24
follow 'netpipe attach' -- netns:web br0 10.0.0.5/24 --host-ifname other
has host other@

attach_web; killed_at 2 netpipe attach netns:web br1 10.2.0.5/24 -i eth1 --exact
try netpipe gc
follow 'netpipe check'
has web 10.0.0.5

add_lan --nat; netpipe attach netns:web net:lan; add_uplink; nft flush ruleset
try netpipe trace netns:web 203.0.113.1
follow 'netpipe check'; again

add_uplink; add_shop; netpipe attach netns:web net:shop -p 8080:80; listen web 80; in_router nft flush ruleset
try netpipe trace host 192.0.2.1 8080
follow 'netpipe check'; again

add_shop; netpipe attach netns:db net:shop --service api; netpipe host drain h1
try netpipe status
follow 'netpipe service show'
prints 'netns:db.*drained'

add_uplink; add_shop; netpipe attach netns:web net:shop; netpipe attach netns:db net:shop --service api -p 8080:80; listen db 80; ip netns exec db nft 'add table ip own; add chain ip own in { type filter hook input priority 0; policy drop; }'
try netpipe trace host 192.0.2.1 8080
status=1 follow 'netpipe trace' CONTAINER=netns:web
prints 'ends at netns:db: chain .in. of .table ip own.'

attach_web; ip netns del web
try netpipe shape netns:web --rate 1mbit
follow 'netpipe gc'
omits netns:web netpipe list

killed_at 1 attach_web
try netpipe status
follow 'netpipe gc'; again
attach_web

add_shop; netpipe attach netns:db net:shop; attach_web --gateway 10.0.0.1; netpipe attach netns:web net:shop; ip -n web route add 10.1.0.2 dev eth1
try netpipe trace netns:web netns:db
follow 'netpipe route'; again

attach_web; attach_db; listen db 80; ip netns exec db nft 'add table ip own; add chain ip own in { type filter hook input priority 0; policy drop; }'
try netpipe trace netns:web netns:db 80
follow 'netpipe exec'; again
