# shellcheck shell=bash
# The hints of a fabric.

add_uplink
try netpipe fabric token
follow 'netpipe fabric init' -- --transport vxlan; again
try netpipe fabric init; follow_in_background 'netpipe agent'; retry netpipe agent status

add_uplink
try netpipe fabric init --transport vxlan
start_agent; at=on_h2 retry follow 'netpipe fabric join'; shows '^ *h2 ' list_fabric
follow 'netpipe fabric token'; prints npf1-

start_fabric
try on_h2 netpipe fabric join nonsense
follow 'netpipe fabric token'; retry on_h2 netpipe fabric join "$(grep -o 'npf1-\S*' <<<"$result")"

start_fabric; token=$(netpipe fabric token); netpipe fabric token revoke "$token"
try on_h2 netpipe fabric join "$token"
follow 'netpipe fabric token'; retry on_h2 netpipe fabric join "$(grep -o 'npf1-\S*' <<<"$result")"

start_fabric
try netpipe fabric token revoke 000000000000
follow 'netpipe fabric token list'
prints '[0-9a-f]{12}'

start_fabric
try netpipe fabric token revoke nonsense
follow 'netpipe fabric token list'
prints '[0-9a-f]{12}'

start_fabric; retry join_h2; wipe h2
try join_h2
follow 'netpipe host del'; retry again

start_fabric; retry join_h2; on_h2 netpipe bridge add br0
try netpipe host list
follow 'netpipe host del' HOST=h2
omits '^ *h2 ' list_fabric

start_fabric; retry join_h2; ip -n router link set lan0 down; await_finding 'host del'
try netpipe status
follow 'netpipe host del'
omits '^ *h2 ' list_fabric

start_pair
try netpipe host del h2
follow 'netpipe host del'
omits '^ *h2 ' list_fabric

start_fabric
try netpipe host del nothing --force
follow 'netpipe fabric status'
prints h1

start_fabric
try netpipe fabric init --control-port 7000
follow 'netpipe fabric status'
prints h1

start_fabric; retry join_h2
try netpipe fabric init --recover
follow 'netpipe host del' HOST=h2
omits '^ *h2 ' list_fabric

start_fabric; on_h2 netpipe fabric init --transport vxlan --advertise 192.0.2.254
try on_h2 netpipe fabric join "$(netpipe fabric token)"
at=on_h2 follow 'netpipe fabric leave' -- --yes; retry again

start_fabric; retry join_h2; ip link set eth0 down
try on_h2 netpipe fabric leave --yes
at=on_h2 follow 'netpipe fabric leave' -- --yes; advice=$result; ip link set eth0 up
follow 'netpipe host del'; omits '^ *h2 ' list_fabric

start_fabric; ip address flush dev eth0; ip address add 192.0.2.2/24 dev eth0
try netpipe status
follow 'netpipe fabric init --advertise' ADDRESS=192.0.2.2
retry shows 192.0.2.2 netpipe fabric status

start_fabric
try netpipe fabric rotate-ca
follow 'netpipe fabric backup' FILE=saved
test -s saved

start_fabric; echo nonsense >saved
try netpipe fabric restore saved
rm saved; follow 'netpipe fabric backup' -- saved; netpipe fabric leave --yes; again

start_fabric; add_shop; netpipe attach netns:web net:shop --service api
try netpipe service resolve nothing
follow 'netpipe service list'
prints api

start_pair; attach_web; on_h2 netpipe attach netns:db br0 10.0.0.6/24
try netpipe trace netns:web 10.0.0.6
follow 'netpipe tunnel add' ADDRESS=192.0.2.254; at=on_h2 follow 'netpipe tunnel add' ADDRESS=192.0.2.1
reaches web 10.0.0.6

start_pair; attach_web; on_h2 netpipe attach netns:db br0 10.0.0.6/24; add_tunnel
try netpipe trace netns:web 10.0.0.6
at=on_h2 follow 'netpipe tunnel add'
reaches web 10.0.0.6

start_pair; attach_web; on_h2 netpipe attach netns:db br0 10.0.0.6/24; add_tunnel; on_h2 netpipe tunnel add vxlan vx1 --vni 1 --local 192.0.2.254 --bridge br0
try netpipe trace netns:web 10.0.0.6
at=on_h2 follow 'netpipe tunnel peer add'
reaches web 10.0.0.6

start_pair; on_h2 netpipe bridge add br0 --address 10.0.0.5/24
try attach_web
at=on_h2 follow 'netpipe bridge del'; again

start_fabric; retry join_h2; on_h2 netpipe attach netns:db br0 10.0.0.5/24
try attach_web
follow 'netpipe host del'; again

start_pair; netpipe host del h2 --force
try retry shows 'removed from the fabric' on_h2 sh -c 'netpipe fabric status 2>&1 | tee said || true'
advice=$(<said); at=on_h2 follow 'netpipe fabric leave' -- --yes; retry join_h2

start_fabric; retry join_h2
try on_h2 netpipe fabric join "$(netpipe fabric token)" --host-name h3
at=on_h2 follow 'netpipe fabric leave' -- --yes; again

start_fabric; retry join_h2; wipe h2; on_h2 nft flush ruleset
try on_h2 netpipe fabric join "$(netpipe fabric token)" --host-name h3
follow 'netpipe host del'; retry again

# The tips.

start_fabric; retry join_h2
try netpipe fabric remove h2
follow 'netpipe host del'; omits '^ *h2 ' list_fabric
follow 'netpipe fabric leave' -- --yes; fails netpipe fabric token

start_fabric; retry join_h2
try netpipe fabric nodes
status=1 follow 'netpipe fabric status'
prints '^ *h2 '
