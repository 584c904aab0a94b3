# shellcheck shell=bash disable=SC2034 # the variables are those of scene.bash
# The hints of `setup`, and of the plugins that need no engine.

try netpipe doctor
follow 'netpipe setup'
test -e etc/netpipe/netpipe.toml

mkdir -p etc/netpipe; echo 'services: {}' >etc/netpipe/compose.yaml
try netpipe setup
mv etc/netpipe/compose.yaml .; follow 'netpipe setup'
grep netpipe etc/netpipe/compose.yaml

netpipe setup; echo '# mine' >>etc/systemd/system/netpipe-agent.service
try netpipe setup
rm etc/systemd/system/netpipe-agent.service; follow 'netpipe setup'
prints 'written.*netpipe-agent.service'

netpipe setup; attach_web
try netpipe setup --undo --all
follow 'netpipe setup --undo --all --yes'
lacks web 10.0.0.5; test ! -e etc/netpipe

netpipe setup; cp etc/cdi/netpipe.json .; add_lan; cp netpipe.json etc/cdi
try netpipe doctor
follow 'netpipe check --host'
grep lan etc/cdi/netpipe.json

netpipe setup; sed -i 's|/[^"]*/netpipe"|/gone/netpipe"|' etc/cdi/netpipe.json
try netpipe doctor
follow 'netpipe setup'
fails grep /gone etc/cdi/netpipe.json

add_shop
try netpipe status
follow 'netpipe setup'
test -e etc/systemd/system/netpipe-agent.service

start agent.log netpipe agent --docker-plugin plugin.sock; retry test -S plugin.sock
try netpipe agent --state-dir other --docker-plugin plugin.sock
follow 'netpipe agent status'
prints pid

add_uplink; start_dhcp_server
try netpipe attach netns:web eth0 dhcp
follow 'netpipe setup'
test -e etc/systemd/system/netpipe-agent.service

try cni ADD '"bridge": "br1", "ipam": {"type": "netpipe"}'
follow 'netpipe network add' SUBNET=10.2.0.0/24; again
has web 'inet 10.2.0.'

type=bridge
try cni ADD '"ipam": {"type": "netpipe"}'
follow 'netpipe network add' -- lan --subnet 10.2.0.0/24; shows 10.2.0. cni ADD '"ipam": {"type": "netpipe", "network": "lan"}'

add_lan
try cni ADD '"bridge": "br1", "isGateway": true, "ipMasq": true, "ipam": {"type": "netpipe", "subnet": "10.2.0.0/24"}'
follow 'netpipe network show'; prints 10.2.0.0/24
add_lan --nat; again

share_store
try cni ADD '"bridge": "br1", "isGateway": true, "ipMasq": true, "ipam": {"type": "netpipe", "subnet": "10.2.0.0/24"}'
follow 'netpipe network add' SUBNET=10.2.0.0/24; again
has web 'inet 10.2.0.'

add_uplink
try cni ADD '"bridge": "br0", "vni": 1'
follow 'netpipe tunnel add' -- vxlan vx1 --vni 1 --remote 192.0.2.254 --bridge br0; cni ADD '"bridge": "br0"'
has host 'vx1.*master br0'; has web eth0

netpipe bridge add br1
try netavark_create '"network_interface": "br1"'
follow 'netpipe bridge add' ADDRESS=10.2.0.1/24
has host 'br1 *inet 10.2.0.1/24'

add_uplink
try netavark_create '"options": {}'
follow 'netpipe network add' -- shop --tenant shop; netpipe attach netns:web net:shop
reaches web 203.0.113.1

try netavark_create '"options": {"tenant": "acme"}'
follow 'netpipe network add' NAME=shop TENANT=acme
shows acme netpipe tenant list

add_uplink; service=(--project-name shop up --bridge br0 --network lan --subnet 10.2.0.0/24 --tunnel vx1 --kind vxlan --vni 1 --remote 192.0.2.254 net)
try netpipe compose "${service[@]}" --dry-run
follow 'netpipe bridge add'; follow 'netpipe network add'; follow 'netpipe tunnel add'
has host 'vx1.*master br0'; shows 10.2.0.0/24 netpipe network list

add_uplink; netpipe compose --project-name shop up --bridge br0 --network lan --subnet 10.2.0.0/24 --tunnel vx1 --kind vxlan --vni 1 --remote 192.0.2.254 net
try netpipe compose --project-name shop down net --dry-run
follow 'netpipe tunnel del'; follow 'netpipe network del'; follow 'netpipe bridge del'
lacks host 'vx1|br0'; omits lan netpipe network list
