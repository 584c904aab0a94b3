# shellcheck shell=bash
# The tips for the words and the syntax of other tools.

attach_web
try netpipe save net.yaml
follow 'netpipe export'
netpipe detach netns:web
try netpipe diff net.yaml
follow 'netpipe plan' -- --name site; prints netns:web
try netpipe restore net.yaml
follow 'netpipe apply' -- --name site; has web 10.0.0.5/24

add_uplink; netpipe fabric init --transport vxlan; start_agent
try netpipe backup saved
follow 'netpipe fabric backup'; netpipe fabric leave --yes
try netpipe import saved
follow 'netpipe fabric restore'; prints restored

attach_web
try netpipe dump
follow_in_background 'netpipe exec' CONTAINER=netns:web
retry grep listening followed.log

try netpipe run
follow 'netpipe attach' CONTAINER=netns:web LINK=br0 ADDRESS=10.0.0.5/24; has web 10.0.0.5/24
try netpipe mtu netns:web 1400
follow 'netpipe attach' LINK=br0 ADDRESS=10.0.0.5/24; has web 'mtu 1400'
try netpipe link show netns:web
follow 'netpipe list'; prints eth1
follow 'netpipe exec'; prints LOOPBACK
try netpipe link set
follow 'netpipe exec' CONTAINER=netns:web IFNAME=eth1 'SETTING=promisc on'; has web PROMISC
try netpipe addr add netns:web 10.0.0.9/24
follow 'netpipe attach' LINK=br0 IFNAME=eth1; has web 10.0.0.9/24
try netpipe link add br5 type bridge
follow 'netpipe bridge add' BRIDGE=br5; has host br5
try netpipe link del br5
follow 'netpipe bridge del' BRIDGE=br5; lacks host br5
try netpipe ip route netns:web
follow 'netpipe route'; prints 10.0.0.0/24
try netpipe ip netns
follow 'netpipe netns list'; prints web
try netpipe netns exec
follow 'netpipe exec' NAME=web 'COMMAND=ip address'; prints 10.0.0.5

attach_web; attach_db; reaches web 10.0.0.6; listen web 80
try netpipe neigh netns:web
follow 'netpipe exec'; prints 10.0.0.6
try netpipe netstat netns:web
follow 'netpipe exec'; prints :80
try netpipe bridge fdb br0
follow 'bridge fdb'; prints 'master br0'
try netpipe ls --filter network=br0
follow 'netpipe show' NAME=br0; prints netns:db
try netpipe bridge vlan show
follow 'netpipe vlan list'; netpipe vlan show

add_shop; netpipe attach netns:web net:shop --publish 8080:80
try netpipe unpublish netns:web 8080
follow 'netpipe attach' NETWORK=shop; omits 8080 netpipe list; has web 10.1.0.2
try netpipe shape netns:web --download 10mbit
follow 'netpipe tenant set' TENANT=shop RATE=10mbit; has host 'tbf.*rate 10Mbit'

start_agent
try netpipe monitor
follow_in_background 'netpipe events'
retry eval 'attach_web; netpipe detach netns:web; grep netns:web followed.log'

attach_web
try netpipe shape netns:web 10mbit
follow 'netpipe shape'; prints 'only what the container sends'
try netpipe qdisc netns:web
follow 'netpipe tc'; prints 'rate 10Mbit'
try netpipe shape netns:web off
follow 'netpipe shape'; lacks web tbf

add_nic
try netpipe addbr br0
follow 'netpipe bridge add'
try netpipe bridge add br0 10.0.0.1/24
follow 'netpipe bridge add'; has host 'br0 *inet 10.0.0.1/24'
try netpipe bridge show
follow 'netpipe bridge list'; prints br0
try netpipe list-br
follow 'netpipe bridge list'; prints br0
try netpipe add-port br0 eth1
follow 'netpipe bridge port add'
try netpipe list-ports br0
follow 'netpipe bridge port list'; prints eth1; shows eth1 netpipe bridge port show br0
try netpipe stp br0 on
follow 'netpipe bridge add' BRIDGE=br0; has host 'stp_state 1'
try netpipe delif br0 eth1
follow 'netpipe bridge port del'; lacks host 'master br0'
try netpipe del-br br0
follow 'netpipe bridge del'; lacks host br0

add_uplink
try netpipe tunnel add vx0 type vxlan id 42 remote 192.0.2.254 master br0
follow 'netpipe tunnel add'
has host 'master br0.* vxlan id 42 remote 192.0.2.254'

try netpipe attach netns:web br0 10.0.0.5/24 02:00:00:00:00:33
follow 'netpipe attach'; has web 02:00:00:00:00:33
try netpipe --wait -i eth1
at='ip netns exec web' follow 'netpipe pipework'

add_shop
try netpipe shape shop --rate 10mbit
follow 'netpipe tenant set' RATE=10mbit; shows 10mbit netpipe tenant show shop
