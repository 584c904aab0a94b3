# shellcheck shell=bash
# The hints for containers of Docker, for its networks, and for Compose hooks.

try netpipe attach br0 web 10.0.0.5/24
follow 'netpipe attach'
has web 10.0.0.5/24

docker stop web
try netpipe attach web br0 10.0.0.5/24
follow_in_background 'netpipe attach --wait' -- web br0 10.0.0.5/24; docker start web
retry has web 10.0.0.5/24

netpipe agent pause; netpipe attach web br0 10.0.0.5/24; docker rename web old; docker run -d --name web --network none nginx
try netpipe attach web br0 10.0.0.6/24
netpipe agent resume; follow 'netpipe detach'; again
has web 10.0.0.6/24

try docker network create --ipam-driver netpipe --ipam-opt network=n1 --subnet 10.11.0.0/24 d1
follow 'netpipe network add' SUBNET=10.11.0.0/24; again

netpipe network add n2 --subnet 10.12.0.0/24
try docker network create --ipam-driver netpipe --ipam-opt network=n2 --subnet 10.99.0.0/24 d2
follow 'netpipe network show'
prints 10.12.0.0/24

netpipe network add n3
try docker network create -d netpipe -o bridge=br3 -o in=none d3
follow 'netpipe network add' NAME=n3 LIST=none
shows none netpipe network show n3

netpipe network add n4
try docker network create -d netpipe -o bridge=br4 -o exit=192.0.2.1 d4
follow 'netpipe tenant set' TENANT=n4 EXIT=192.0.2.1
shows 192.0.2.1 netpipe tenant show n4

add_nic
try docker network create -d netpipe -o link=phys:eth1 d5
follow 'netpipe attach' -- web phys:eth1 10.0.0.5/24
has web 10.0.0.5; netpipe detach web

netpipe network add n6 --tenant n6 --subnet 10.16.0.0/24; retry docker network inspect n6; netpipe attach web net:n6 10.16.0.5/24
try docker run --rm --network n6 --ip 10.16.0.5 nginx ip address
follow 'netpipe detach'; again
prints 10.16.0.5

netpipe network add n7; retry docker network inspect n7; ip address add 2001:db8::1/64 dev eth0 nodad; ip route add default via 2001:db8::2; docker run -d --name api --network n7 -p 8080:7 nginx
try netpipe doctor --all
docker stop api; follow 'netpipe network add'; retry docker start api; has api 'inet6 fd'

up 'bridge add br20' 'attach app br20 10.20.0.5/24'; up 'bridge add br20'; await_finding 'left over'
try netpipe status
follow 'netpipe detach'
lacks "p$$-app-1" 10.20.0.5

up 'attach app br20 10.20.0.5/24' 'shape app --rate 1mbit'; up 'attach app br20 10.20.0.5/24'; await_finding 'the shaping'
try netpipe status
follow 'netpipe shape'
lacks "p$$-app-1" tbf

add_nic eth2; up 'bridge add br20' 'bridge add br21' 'bridge port add br21 eth2' 'network add n21' 'tunnel add vxlan vx21 --vni 21 --remote 192.0.2.7 --bridge br21' 'tunnel peer add vx21 192.0.2.8'; up 'bridge add br20'; await_finding 'tunnel del'
try netpipe status
follow 'netpipe tunnel peer del'; follow 'netpipe tunnel del'; follow 'netpipe bridge port del'; follow 'netpipe network del'; follow 'netpipe bridge del br21'
lacks host '(vx|br)21'; omits n21 netpipe network list

netpipe network add n22; up 'attach app net:n22 -i a0'; netpipe attach "p$$-app-1" net:n22 -i a0 --in none; fails up 'attach app net:n22 -i b0'
try docker logs "p$$-netpipe-1"
follow 'netpipe detach'; up 'attach app net:n22 -i b0'
has "p$$-app-1" b0

docker run -d --name api -l netpipe.in=none nginx; await_finding 'cannot be enforced'
try netpipe status
follow 'netpipe network add' -- n26; retry docker network connect n26 api; docker network disconnect bridge api
retry omits 'cannot be enforced' sh -c 'netpipe status 2>&1 || true'

try netpipe setup
follow 'netpipe doctor'
prints .

try netpipe setup --undo --all
follow 'netpipe setup --undo' -- --dry-run
prints /etc/netpipe

# The tips.

netpipe network add n30; retry docker network inspect n30; docker run -d --name api --network n30 nginx
try netpipe allow
follow 'docker run' '…=-d --name db --network n30 nginx nc -ll -p 5432 -e echo open'; docker run -d --name other --network n30 nginx
retry shows open docker exec api nc -w 1 db 5432; fails docker exec other nc -w 1 db 5432

netpipe network add n31; retry docker network inspect n31; docker run -d --name api --network n31 nginx
try netpipe dns add www api
follow 'docker run' NAME=www -- -d --network n31 nginx; retry netpipe dns www
follow 'docker network disconnect' NETWORK=n31 CONTAINER=api; follow 'docker network connect' NETWORK=n31 CONTAINER=api NAME=sql; retry netpipe dns sql

netpipe network add n32; retry docker network inspect n32
try netpipe service add api
follow 'docker run' '…=-d --name one --network n32 nginx'
retry shows one netpipe service show api

try netpipe attach web br0 10.0.0.5/24 --dns 192.0.2.53
follow 'docker run' IP=192.0.2.53 -- --rm --network none nginx cat /etc/resolv.conf
prints 192.0.2.53

add_nic eth3
try netpipe network add lan -d macvlan -o parent=eth3
follow 'docker network create' -- -o parent=eth3 --subnet 10.33.0.0/24 d33; docker run -d --name api --network d33 nginx
has api macvlan

netpipe attach web br0 10.0.0.5/24
try netpipe route add web 10.9.0.0/16 via 10.0.0.1
follow 'netpipe route'
has web '10.9.0.0/16 via 10.0.0.1'

# These two come last, because they remove netpipe from the host.
try netpipe uninstall
follow 'netpipe setup --undo' -- --yes
test ! -e /etc/netpipe/compose.yaml

try netpipe install
follow 'netpipe setup'
test -e /etc/netpipe/compose.yaml
