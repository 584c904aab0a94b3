# shellcheck shell=bash
# The hints of `trace` and `status`.

attach_web; attach_db; ip -n web link set eth1 down
try netpipe trace netns:web netns:db
follow 'netpipe check'; retry again

attach_web --host-ifname toweb; attach_db; ip link set toweb down
try netpipe trace netns:web netns:db
follow 'netpipe check'; retry again

attach_web --host-ifname toweb; attach_db; ip link set toweb nomaster
try netpipe trace netns:web netns:db
follow 'netpipe check'; retry again

attach_web; attach_db; ip -n web address flush scope global
try netpipe trace netns:web netns:db
follow 'netpipe check'; again

attach_web; netpipe attach netns:db br1 10.0.0.6/24
try netpipe trace netns:web netns:db
follow 'netpipe attach'; again

try netpipe trace netns:web 10.0.0.6
follow 'netpipe attach' LINK=br0 ADDRESS=10.0.0.5/24; attach_db; again

add_lan; netpipe attach netns:db net:lan
try netpipe trace netns:web netns:db
follow 'netpipe attach'; again

attach_db
try netpipe trace netns:web netns:db
follow 'netpipe attach' ADDRESS=10.0.0.5; again

netpipe attach netns:web br0 none; attach_db
try netpipe trace netns:web netns:db
follow 'netpipe attach' ADDRESS=10.0.0.5/24; again

attach_web
try netpipe trace host netns:web
follow 'netpipe bridge add' ADDRESS=10.0.0.1; again

add_uplink; netpipe attach netns:web eth0 192.0.2.5/24
try netpipe trace netns:web 203.0.113.1
follow 'netpipe route'; again

add_uplink; add_lan; netpipe attach netns:web net:lan 10.2.0.5/24
try netpipe trace netns:web 203.0.113.1
follow 'netpipe network add'; again

add_shop; netpipe attach netns:web net:shop
try netpipe trace host netns:web
follow 'netpipe attach'; again

add_uplink; add_shop; netpipe attach netns:web net:shop -p 8080:80; listen web 80
try netpipe trace host netns:web 80
follow 'netpipe trace'
prints netns:web

add_shop; netpipe attach netns:web net:shop; netpipe attach netns:db br0 10.1.0.6/24
try netpipe trace netns:web netns:db
netpipe detach netns:db; follow 'netpipe attach'; again

add_shop; netpipe attach netns:web net:shop
try netpipe trace netns:web 10.1.0.77
follow 'netpipe list'
prints 10.1.0.2

add_uplink; add_shop; netpipe attach netns:web net:shop
try netpipe trace netns:web 192.0.2.1
follow 'netpipe attach' PORT=80 NAME=web; start host.log busybox httpd -f
retry netpipe trace netns:web 10.1.0.3 80

attach_web; attach_db; ip netns exec db busybox sysctl -qw net.ipv4.icmp_echo_ignore_all=1; listen db 80
try netpipe trace netns:web netns:db
follow 'netpipe trace' PORT=80

attach_web; attach_db; listen db 8080
try netpipe trace netns:web netns:db 80
follow 'netpipe exec'
prints :8080

attach_web; attach_db; ip -n web address add 10.0.0.6/24 dev eth1
try netpipe trace netns:web netns:db
follow 'netpipe ip list'
prints '10.0.0.6.*netns:db'

add_uplink; add_shop; netpipe attach netns:web net:shop -p 8080:80; ip netns del web
try netpipe trace host 192.0.2.1 8080
follow 'netpipe detach'
omits 8080 netpipe list

add_uplink; add_shop; netpipe attach netns:web net:shop
try netpipe trace netns:web 192.0.2.77
status=1 follow 'netpipe trace'
prints 192.0.2.77

add_shop; netpipe attach netns:web net:shop; netpipe attach netns:db net:shop --service api; listen db 8080
try netpipe trace netns:web api:80
follow 'netpipe exec'
prints :8080

attach_web; ip -n web link del eth1
try netpipe status
follow 'netpipe check'; again
has web 10.0.0.5

attach_web; ip netns del web
try netpipe status
follow 'netpipe gc'; again
omits netns:web netpipe list

add_uplink; netpipe attach netns:web eth0 192.0.2.5/24; netpipe attach netns:db eth0 192.0.2.6/24; ip -n router address add 192.0.2.6/24 dev lan0
try netpipe trace netns:web netns:db
follow 'netpipe ip list'
prints '192.0.2.6.*netns:db'

add_shop; netpipe attach netns:web net:shop; netpipe attach netns:db net:shop; ip netns del "$(ip netns list | grep -o '^np[^ ]*\|^netpipe[^ ]*')"
try netpipe trace netns:web netns:db
follow 'netpipe check'; retry again
