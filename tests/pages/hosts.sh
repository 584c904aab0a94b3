#!/usr/bin/env bash
# The blocks for several hosts: tunnels, direct routes, and the operation of a fabric.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
ip address flush dev eth0
host h1 192.0.2.10/24
host h2 192.0.2.20/24
host h3 192.0.2.30/24
host h4 192.0.2.40/24

block docs/tunnel.md 'h1# netpipe tunnel add vxlan'
on h1 sh -ec 'netpipe netns add one; netpipe attach netns:one br0 10.0.0.1/24'
on h2 sh -ec 'netpipe netns add two; netpipe attach netns:two br0 10.0.0.2/24'
on h1 reaches one 10.0.0.2
on h1 sh -ec 'netpipe detach netns:one; netpipe tunnel del vx10'
on h2 sh -ec 'netpipe detach netns:two; netpipe tunnel del vx10'

on h2 sh -ec 'netpipe bridge add br2 --address 10.2.0.1/24; netpipe attach netns:two br2 10.2.0.2/24@10.2.0.1
  sysctl -qw net.ipv4.ip_forward=1'
on h1 block docs/lan.md 'netpipe direct-route add'
retry on h1 ping -c 1 -W 1 10.2.0.2

on h1 netpipe fabric init --transport vxlan
token=$(on h1 netpipe fabric token --uses 2)
agent h1
# The hosts have no SSH server, and the command needs only its standard input.
ssh() { on "$@"; }
export -f ssh
retry on h1 bash -o pipefail -c 'netpipe fabric token | ssh h4 netpipe fabric join -'
agent h4
for name in h2 h3; do
  retry on "$name" netpipe fabric join "$token"
  agent "$name"
done
retry shows '^ *h4 ' on h1 netpipe fabric status

on h1 mount -t tmpfs mnt /mnt
on h1 mkdir /mnt/safe
retry block docs/backups.md 'h1# netpipe fabric backup'
shows '^600 [1-9]' on h1 stat -c '%a %s' /mnt/safe/fabric.backup

# The first command, and then the last one. The lines between them are output.
retry shows '^drained: host h2' block docs/hosts.md 'h1# netpipe host drain h2' '1!d'
retry shows '^ *h2 .*drained' on h1 netpipe host list
retry block docs/hosts.md 'h1# netpipe host drain h2' '$!d'
retry omits drained on h1 netpipe host list

retry on h1 block docs/hosts.md 'netpipe host del h3'
retry shows '^h1 h2 h4$' on h1 sh -c 'netpipe host list --json | jq -r "map(.host) | sort | join(\" \")"'
