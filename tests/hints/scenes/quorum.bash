# shellcheck shell=bash disable=SC2034,SC2154 # the variables are those of scene.bash
# The hints for a fabric with three managers, some of which are lost.

start_trio; ip link set to-h3 down; retry omits '^h3 +running' netpipe host list
try netpipe host del h3
cp state/fabric/ca.crt old.crt; retry follow 'netpipe fabric rotate-ca'
fails cmp state/fabric/ca.crt old.crt; test -s state/fabric/ca.crt

start_trio; add_shop; ip link set to-h2 down; ip link set to-h3 down; await_finding 'init --recover'
try netpipe status
follow 'netpipe fabric init --recover'; advice=$result; retry shows '^shop ' netpipe network list
retry follow 'netpipe host del' HOST=h2; omits '^ *h2 ' list_fabric

start_trio; ip link set to-h2 down; ip link set to-h3 down
try netpipe fabric leave --yes
follow 'netpipe fabric leave --force' -- --yes
attach_web
