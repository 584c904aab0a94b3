# shellcheck shell=bash
# The hints that need a kernel with VLANs, GRE or netem.

add_nic; netpipe bridge add br0 --vlan-filtering --port eth1; netpipe vlan add br0 eth1 10 --untagged
try netpipe vlan add br0 eth1 10
follow 'netpipe vlan del'; again
shows ' 10$' bridge vlan show dev eth1

add_nic; netpipe bridge add br0 --vlan-filtering --port eth1; bridge vlan add dev eth1 vid 5 pvid untagged
try netpipe vlan add br0 eth1 10 --pvid --untagged
follow 'netpipe vlan del'; again
shows '10 PVID' bridge vlan show dev eth1

add_nic; attach_web --vlan 10 --host-ifname toweb
try netpipe vlan add br0 eth1 10
follow 'netpipe bridge show'
prints toweb

attach_web --vlan 10 --host-ifname toweb
try netpipe vlan add br0 web 20
follow 'netpipe bridge show'; prints toweb
follow 'netpipe attach' -- netns:web br0 10.0.0.5/24 --vlan 20; shows '20 PVID' bridge vlan show

attach_web --vlan 10 --host-ifname toweb
try netpipe vlan add br0 toweb 20
follow 'netpipe attach' …=10.0.0.5/24 N=20
shows '20 PVID' bridge vlan show; omits '10 PVID' bridge vlan show

add_uplink; netpipe tunnel add gretap t1 --remote 192.0.2.254 --bridge br0 --vlan 10
try netpipe vlan add br0 t1 20
follow 'netpipe tunnel add' -- gretap t1 --remote 192.0.2.254 --bridge br0 --trunk 10,20 --exact
shows ' 20$' bridge vlan show dev t1

add_uplink; netpipe tunnel add gretap t1 --remote 192.0.2.254 --remote 192.0.2.3 --bridge br0
try netpipe tunnel del "$(ip -j link show master br0 | jq -r 'map(.ifname) - ["t1"] | first')"
follow 'netpipe tunnel peer list'
prints 192.0.2.3

add_nic; netpipe bridge add br0; ip link set eth1 master br0; bridge vlan del dev eth1 vid 1
try netpipe bridge add br0 --vlan-filtering
follow 'netpipe vlan add'; again
shows '1 PVID' bridge vlan show dev eth1

add_uplink; add_tunnel --trunk 10; bridge vlan add dev vx1 vid 20
try netpipe status
follow 'netpipe vlan add'
shows 20 netpipe export

add_uplink; add_tunnel --trunk 10; attach_web --vlan 20
try netpipe trace netns:web 10.0.0.77
follow 'netpipe vlan add'
shows ' 20$' bridge vlan show dev vx1

attach_web --vlan 10; attach_db --vlan 20
try netpipe trace netns:web netns:db
follow 'netpipe attach'; again

add_nic; netpipe bridge add br0 --vlan-filtering --port eth1; attach_web --vlan 10 --gateway 10.0.0.1
try netpipe status
follow 'netpipe vlan add'
shows ' 10$' bridge vlan show dev eth1

add_nic; netpipe bridge add br0 --vlan-filtering --port eth1; netpipe vlan add br0 eth1 10 --pvid --untagged; netpipe vlan del br0 eth1 1; attach_web --gateway 10.0.0.1
try netpipe status
follow 'netpipe attach' -- netns:web br0 10.0.0.5/24 --gateway 10.0.0.1 --vlan 10 --exact
omits 'lacks VLAN' sh -c 'netpipe status 2>&1 || true'

add_nic; netpipe bridge add br0 --vlan-filtering --port eth1; ip link add link br0 br0.30 up type vlan id 30; ip address add 10.3.0.1/24 dev br0.30
try netpipe status
follow 'netpipe vlan add'
shows ' 30$' bridge vlan show dev br0

add_nic
try netpipe attach netns:web eth1.10 10.0.0.5/24
follow 'netpipe attach'
has host 'eth1.10@.*id 10'; has web 10.0.0.5

# The tips.

add_nic; netpipe bridge add br0 --vlan-filtering --port eth1
try netpipe vlan set netns:web br0 10.0.0.5/24 10
follow 'netpipe attach'; shows '10 PVID' bridge vlan show
follow 'netpipe vlan add' PORT=eth1; shows ' 10$' bridge vlan show dev eth1

add_uplink
try netpipe gre
follow 'netpipe tunnel add' NAME=t1 HOST=192.0.2.254 BRIDGE=br0
has host 'master br0.* gretap remote 192.0.2.254'

attach_web
try netpipe delay netns:web 50ms
follow 'netpipe shape'
has web 'netem.*delay 50ms'

attach_web
try netpipe loss netns:web 5%
follow 'netpipe shape'
has web 'netem.*loss 5%'
