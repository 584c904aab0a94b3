# shellcheck shell=bash
# The hints of tunnels, and of topology files.

add_uplink
try netpipe tunnel add vxlan vx1 --vni 1 --remote 192.0.2.254 --bridge lan
follow 'netpipe bridge add'; again
has host 'vx1.*master lan'

add_uplink; add_tunnel; topology 'tunnels: {vx1: {kind: vxlan, vni: 1, remote: 192.0.2.3, bridge: br0}}'
try netpipe apply -f site.yaml
follow 'netpipe tunnel peer add'
shows 192.0.2.3 bridge fdb show dev vx1; shows 192.0.2.254 bridge fdb show dev vx1

add_uplink; add_tunnel
try netpipe tunnel add vxlan vx2 --vni 1 --remote 192.0.2.3 --bridge br1
follow 'netpipe tunnel del'; again
has host 'vx2.*vxlan id 1 '

add_uplink; add_tunnel; ip link del vx1
try netpipe tunnel add vxlan vx2 --vni 1 --remote 192.0.2.3 --bridge br1
follow 'netpipe tunnel del'; again
has host 'vx2.*vxlan id 1 '

add_uplink; add_tunnel
try netpipe tunnel peer add nothing 192.0.2.3
follow 'netpipe tunnel list'
prints vx1

add_uplink; add_tunnel
try netpipe tunnel show nothing
follow 'netpipe tunnel list'
prints vx1

add_uplink; add_tunnel
try netpipe tunnel peer del vx1 192.0.2.254
follow 'netpipe tunnel add' -- vxlan vx1 --vni 1 --remote 192.0.2.3 --bridge br0 --exact
omits 192.0.2.254 bridge fdb show dev vx1

add_uplink; add_tunnel
try netpipe tunnel peer del vx1 192.0.2.254
follow 'netpipe tunnel del'
lacks host vx1

add_uplink; netpipe bridge add br0; add_tunnel; lose_records
try add_tunnel
follow 'netpipe gc'; again
shows vx1 netpipe export

add_uplink; netpipe bridge add br0; add_tunnel; lose_records
try netpipe tunnel del vx1
follow 'netpipe gc'
lacks host vx1

add_uplink; add_tunnel --local 192.0.2.1; ip address flush dev eth0; ip address add 192.0.2.2/24 dev eth0
try netpipe check --repair
follow 'netpipe tunnel add' -- vxlan vx1 --vni 1 --remote 192.0.2.254 --bridge br0 --exact
netpipe check

add_uplink
try netpipe tunnel add vxlan vx1 --vni 1 --group 239.1.1.1 --dev eth0 --remote 192.0.2.3 --bridge br0
netpipe tunnel add vxlan vx1 --vni 1 --group 239.1.1.1 --dev eth0 --bridge br0; follow 'netpipe tunnel peer add' -- vx1 192.0.2.3
shows 192.0.2.3 bridge fdb show dev vx1

add_uplink
try netpipe tunnel add vxlan vx1 --vni 1 --bridge br0
again --local 192.0.2.1; follow 'netpipe tunnel peer add' -- vx1 192.0.2.3
shows 192.0.2.3 bridge fdb show dev vx1

add_uplink
try add_tunnel --address 10.0.0.1/24
follow 'netpipe bridge add' BRIDGE=br0 ADDRESS=10.0.0.1/24; add_tunnel
has host 'br0 *inet 10.0.0.1/24'

add_uplink; netpipe bridge add br0; add_tunnel
try netpipe bridge del br0
follow 'netpipe tunnel del'; again
lacks host br0

add_uplink; netpipe tunnel add vxlan vx1 --vni 1 --remote 192.0.2.3 --bridge br0
try netpipe status
follow 'netpipe tunnel del'; again

add_uplink; add_tunnel --remote 192.0.2.3
try netpipe status
follow 'netpipe tunnel peer del'
omits 192.0.2.3 bridge fdb show dev vx1

add_uplink; netpipe tunnel add vxlan vx1 --vni 1 --remote 192.0.2.3 --remote 192.0.2.254 --bridge br0
try netpipe status
follow 'netpipe tunnel peer del'
omits 192.0.2.3 bridge fdb show dev vx1

add_uplink; tunnel='kind: vxlan, remote: 192.0.2.254'
topology "tunnels: {vx1: {$tunnel, vni: 1}, vx2: {$tunnel, vni: 2}}"; netpipe apply -f site.yaml
topology "tunnels: {vx1: {$tunnel, vni: 2}, vx2: {$tunnel, vni: 1}}"
try netpipe apply -f site.yaml
follow 'netpipe tunnel del'; again
has host 'vx1.*vxlan id 2 '; has host 'vx2.*vxlan id 1 '

add_uplink; tunnel='kind: vxlan, remote: 192.0.2.254, vni: 1, bridge: br0'
topology "tunnels: {vx1: {$tunnel}}"; netpipe apply -f site.yaml; topology "tunnels: {wan: {$tunnel}}"
try netpipe plan -f site.yaml
again --prune; netpipe apply -f site.yaml --prune
has host 'wan.*vxlan id 1 '

topology 'networks: {shop: {tenant: acme}}'; netpipe apply -f site.yaml; netpipe tenant set acme --max-connections 100
topology 'networks: {shop: {tenant: emca}}'
try netpipe apply -f site.yaml
follow 'netpipe tenant set'; again; shows emca netpipe tenant list

add_uplink; topology 'networks: {shop: {tenant: acme}}'; netpipe apply -f site.yaml; netpipe tenant set acme --exit 192.0.2.1
topology 'networks: {shop: {tenant: emca}}'
try netpipe apply -f site.yaml
follow 'netpipe network add'; again; shows emca netpipe tenant list

add_shop; topology 'attachments: {netns:web: [{link: "net:shop", ifname: a0}]}'; netpipe apply -f site.yaml
netpipe attach netns:web net:shop -i a0 --in none; topology 'attachments: {netns:web: [{link: "net:shop", ifname: b0}]}'
try netpipe apply -f site.yaml --prune
follow 'netpipe detach'; again; has web b0; lacks web a0@

add_nic; ip link add br0 type bridge
try netpipe compose --project-name shop up --bridge br0 --bridge-port eth1 net
follow 'netpipe bridge port add'; again
has host 'eth1@.*master br0'

add_uplink; netpipe compose --project-name shop up --bridge br0 --tunnel vx1 --kind vxlan --vni 1 --remote 192.0.2.254 net; attach_web
try netpipe compose --project-name shop down net
follow 'netpipe tunnel del'
lacks host vx1

add_uplink; netpipe bridge add br0; add_tunnel; up=(--project-name shop up --bridge br0 --tunnel vx1 --kind vxlan --vni 1 --remote 192.0.2.3 net)
try netpipe compose "${up[@]}"
follow 'netpipe compose up --dry-run' "up=${up[*]}"; advice=$result; follow 'netpipe tunnel add' -- --exact; again

netpipe compose --project-name shop up --bridge br0 --network lan --subnet 10.2.0.0/24 net; netpipe network add lan --port-security
try netpipe compose --project-name shop down net
follow 'netpipe network del'
omits lan netpipe network list

add_uplink; netpipe tunnel add vxlan vx1 --vni 1 --remote 192.0.2.3 --bridge br0
try netpipe status
follow 'netpipe tunnel add' -- vxlan vx1 --vni 1 --remote 192.0.2.254 --bridge br0 --exact
omits 192.0.2.3 bridge fdb show dev vx1

add_uplink; add_tunnel; attach_web
try netpipe trace netns:web 10.0.0.77
at=on_h2 follow 'netpipe tunnel list'
prints '^TUNNEL'
