# shellcheck shell=bash
# The hints for Docker's networks that differ from netpipe's, for their addresses, and for labels.

redeclare n1 -o in=none
try docker run --rm --network n1 nginx true
follow 'netpipe network add'; retry again
shows none netpipe network show n1

redeclare n6 -o exit=192.0.2.1
try docker run --rm --network n6 nginx true
follow 'netpipe network add'; retry again
shows 192.0.2.1 netpipe tenant show n6

redeclare n8 --internal
try docker run --rm --network n8 nginx true
follow 'netpipe network show'
prints n8

redeclare n10 --ipv6
try docker run --rm --network n10 nginx true
retry docker network rm n10; retry follow 'netpipe network add'
retry shows 'inet6 fd' docker run --rm --network n10 nginx ip address

try docker run --rm --network none --device netpipe/net=label -l "netpipe.attach=br0 --mac 'U:web" nginx true
follow 'netpipe attach' -- web br0 10.0.0.5/24
has web 10.0.0.5/24

docker run -d --name api -l netpipe.service=api nginx; await_finding 'has no effect'
try netpipe status
follow 'netpipe network add' -- n2; retry docker network connect n2 api
retry shows api netpipe service list

netpipe network add n3 --tenant n3 --subnet 10.13.0.0/24; retry docker network inspect n3; docker run -d --name api --network n3 --ip 10.13.0.5 nginx
try netpipe attach web net:n3 10.13.0.5/24
docker rm -f api; follow 'netpipe gc'; retry again

netpipe network add n4 --tenant n4 --subnet 10.14.0.0/24; retry docker network inspect n4; docker run -d --name api --network n4 --ip 10.14.0.200 nginx; docker stop api
try netpipe network add n4 --tenant n4 --subnet 10.24.0.0/24 --exact
docker rm api; follow 'netpipe gc'; retry again
