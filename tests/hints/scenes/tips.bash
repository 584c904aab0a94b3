# shellcheck shell=bash
# The tips of src/cli/suggest.

attach_web; ip netns del web
try netpipe purge
follow 'netpipe gc'
omits netns:web netpipe list

attach_web; ip netns del web
try netpipe prune
follow 'netpipe gc'
omits netns:web netpipe list

add_lan
try netpipe network prune
follow 'netpipe network del' NETWORK=lan
omits lan netpipe network list

start_agent
try netpipe stop
follow 'netpipe agent pause'
shows paused netpipe agent status

attach_web; netpipe shape netns:web --rate 10mbit
try netpipe unshape netns:web
follow 'netpipe shape'
lacks web tbf

add_shop; netpipe host drain h1
try netpipe host undrain h1
follow 'netpipe host drain'
omits drained netpipe host list

attach_web; ip -n web address flush scope global
try netpipe repair
follow 'netpipe check'
has web 10.0.0.5/24

try netpipe connect br0 netns:web 10.0.0.5/24
follow 'netpipe attach'
has web 10.0.0.5/24

try netpipe add
follow 'netpipe network add' NAME=shop
netpipe attach netns:web net:shop

add_lan
try netpipe network connect lan netns:web
follow 'netpipe attach'
has web 10.2.0.1/24

add_lan; attach_web; netpipe attach netns:web net:lan
try netpipe network disconnect lan netns:web
follow 'netpipe detach'
lacks web 10.2.0; has web 10.0.0.5

attach_web
try netpipe disconnect netns:web
follow 'netpipe detach'
lacks web 10.0.0.5

add_lan
try netpipe delete
follow 'netpipe network del' NAME=lan
omits lan netpipe network list

attach_web --mtu 1400
try netpipe set netns:web br0 10.0.0.7/24
follow 'netpipe export'; prints 'mtu: 1400'
follow 'netpipe attach'; has web 10.0.0.7/24; lacks web 10.0.0.5

try netpipe link netns:web netns:db 10.9.0.1/30 10.9.0.2/30
follow 'netpipe attach'
reaches web 10.9.0.2

add_uplink
try netpipe macvlan netns:web eth0 192.0.2.5/24
follow 'netpipe attach'
has web macvlan; reaches web 192.0.2.254

add_uplink
try netpipe vxlan
follow 'netpipe tunnel add' NAME=t1 BRIDGE=br0 HOST=192.0.2.254 ID=7
has host 'master br0.* vxlan id 7 remote 192.0.2.254'

add_uplink; attach_web --gateway 10.0.0.1
try netpipe nat br0 10.0.0.0/24
follow 'netpipe network add'
reaches web 203.0.113.1

add_uplink; listen web 80
try netpipe publish netns:web 8080:80
follow 'netpipe network add' NETWORK=shop; follow 'netpipe attach' NETWORK=shop
follow 'netpipe list'; prints 8080:80; retry shows welcome ip netns exec router curl -m 2 192.0.2.1:8080

try netpipe allow
follow 'netpipe network add' NETWORK=shop
follow 'netpipe attach' CONTAINER=netns:web NETWORK=shop; shows 'in: .*5432 from api' netpipe export

attach_web
try netpipe limit netns:web 10mbit
follow 'netpipe shape'
has web 'tbf.*rate 10Mbit'

attach_web
try netpipe capture netns:web
follow_in_background 'netpipe exec'
retry grep listening followed.log; attach_db; retry eval 'ip netns exec db ping -qfc 100 10.0.0.5; grep "echo request" followed.log'

attach_web
try netpipe shell netns:web
follow 'netpipe exec' <<<'ip address'
prints 10.0.0.5

attach_web; attach_db
try netpipe ping netns:web netns:db
follow 'netpipe trace'; prints 10.0.0.6
ip -n db link set eth1 down; status=1 follow 'netpipe status'; prints netns:db

start_agent
try netpipe logs
follow_in_background 'netpipe events'
retry eval 'attach_web; netpipe detach netns:web; grep netns:web followed.log'

attach_web
try netpipe info netns:web
follow 'netpipe list'; prints 10.0.0.5
follow 'netpipe show'; prints 10.0.0.5

attach_web; attach_db
try netpipe ip show netns:web
follow 'netpipe list'; prints 10.0.0.5; fails prints 10.0.0.6
follow 'netpipe list netns:web --json'; [[ $result == 10.0.0.5/24 ]]
follow 'netpipe ip list'; prints '10.0.0.6.*netns:db'

attach_web -i lan0
try netpipe ip add netns:web 10.0.0.9/24
follow 'netpipe list'; prints 'lan0.*br0'
follow 'netpipe attach' LINK=br0 IFNAME=lan0; has web 'lan0 *inet 10.0.0.9/24'; has web 'lan0 *inet 10.0.0.5/24'

add_lan; netpipe ip reserve lan 10.2.0.9; attach_web 10.0.0.9/24
try netpipe ip del netns:web
follow 'netpipe attach' -- netns:web br0 10.0.0.5/24 --exact; lacks web 10.0.0.9; has web 10.0.0.5
follow 'netpipe ip release' NETWORK=lan IP=10.2.0.9; omits 10.2.0.9 netpipe ip list

add_shop
try netpipe dns add www netns:web
follow 'netpipe attach' -- netns:web net:shop --alias www
shows 10.1.0.2 netpipe dns www

try netpipe tenant add acme
follow 'netpipe network add'
shows acme netpipe tenant list

add_nic; netpipe bridge add br0
try netpipe bridge addif
follow 'netpipe bridge port add' BRIDGE=br0 NIC=eth1; has host 'eth1@.*master br0'
follow 'netpipe attach' CONTAINER=netns:web BRIDGE=br0 ADDRESS=10.0.0.5/24; has web 10.0.0.5

add_uplink
try netpipe attach netns:web br0 10.0.0.5/24 --nat
follow 'netpipe network add'; follow 'netpipe attach'
reaches web 203.0.113.1

try netpipe bridge add br0 --subnet 10.0.0.0/24
follow 'netpipe network add'
netpipe attach netns:web br0 auto; has web 'inet 10.0.0.'

add_uplink
try netpipe bridge add br0 --interface eth0
netpipe bridge add br0; follow 'netpipe bridge port add' BRIDGE=br0 NIC=eth0
has host 'br0 *inet 192.0.2.1/24'; reaches router 192.0.2.1

try netpipe attach netns:web --bridge br0 --ip 10.0.0.5/24 -i lan0
follow 'netpipe attach'
has web 'lan0 *inet 10.0.0.5/24'

add_uplink; start_dhcp_server
try netpipe attach netns:web eth0 --dhcp
follow 'netpipe attach'
has web 'inet 192.0.2.1[0-9][0-9]/24'

try netpipe attach netns:web br0 10.0.0.5/24 --rate 10mbit
follow 'netpipe attach'; follow 'netpipe shape'
has web 'tbf.*rate 10Mbit'

try netpipe attach netns:web br0 10.0.0.5/24 --dns 192.0.2.53
follow 'netpipe network add' NAME=shop IP=192.0.2.53
shows 192.0.2.53 netpipe network show shop

attach_web
try netpipe list -q
follow 'netpipe list --json'
[[ $result == netns:web ]]

attach_web; ip netns del web
try netpipe list --all
follow 'netpipe list'
prints netns:web

attach_web; add_lan; netpipe attach netns:db net:lan
try netpipe list --network lan
follow 'netpipe show'
prints netns:db; fails prints netns:web

try netpipe create network shop --subnet 10.1.0.0/24
follow 'netpipe network add'
shows 10.1.0.0/24 netpipe network show shop

add_lan
try netpipe networks
follow 'netpipe network list'
prints 10.2.0.0/24

add_lan
try netpipe rm network lan
follow 'netpipe network del'
omits lan netpipe network list

attach_web
try netpipe route add 10.9.0.0/16 via 10.0.0.1
follow 'netpipe route' CONTAINER=netns:web
has web '10.9.0.0/16 via 10.0.0.1'

attach_web
try netpipe route add netns:web 10.9.0.0/16 via 10.0.0.1
follow 'netpipe route'
has web '10.9.0.0/16 via 10.0.0.1'

attach_web
try netpipe tc qdisc show
follow 'netpipe tc' CONTAINER=netns:web
prints 'dev eth1'

add_lan
try netpipe reserve lan 10.2.0.9
follow 'netpipe ip reserve'
shows 10.2.0.9 netpipe ip list

attach_web
try netpipe --all-hosts ls
follow 'netpipe list' -- --all-hosts
prints netns:web

try netpipe funnelweb
follow 'netpipe help commands'
prints '^  direct-route '

try netpipe help funnelweb
follow 'netpipe --help'
prints attach

attach_web
try netpipe detach
follow 'netpipe detach' web=netns:web
lacks web 10.0.0.5

try netpipe netns:web br0 10.0.0.5/24
follow 'netpipe attach'
has web 10.0.0.5/24

try netpipe br0 netns:web 10.0.0.5/24@10.0.0.1
follow 'netpipe attach'; has web 'default via 10.0.0.1'; netpipe detach netns:web
follow 'netpipe pipework'; has web 'eth1 *inet 10.0.0.5/24'

try netpipe br0 -i eth2 netns:web 10.0.0.5/24
follow 'netpipe pipework'
has web 'eth2 *inet 10.0.0.5/24'

try netpipe attach netns:web 10.0.0.5/24 br0
follow 'netpipe attach'
has web 10.0.0.5/24

try netpipe attach netns:web netns:db br0 10.0.0.5/24
follow 'netpipe attach'; has web 10.0.0.5/24
follow 'netpipe batch' -- - <<<'attach netns:db br0 10.0.0.6/24'; reaches web 10.0.0.6

try netpipe attach netns:web br0 10.0.0.5/24 10.0.0.1
follow 'netpipe attach'
has web 'default via 10.0.0.1'
