#!/usr/bin/env bash
# router.sh: the outside, in new network and PID namespaces. It ends with its standard input.
#   203.0.113.1, 2001:db8::1   the hosts' DNS server, and HTTP (ports 80 and 81), where /cgi-bin/peer names the client
#   203.0.113.53               the DNS server for `dns:`, which has other answers
# shellcheck source=scripts/strict.bash
. "$(dirname "$0")/../../../scripts/strict.bash"
PATH=$PATH:/usr/sbin:/sbin

ip link set lo up
for address in 203.0.113.1 203.0.113.53 2001:db8::1; do ip address add $address dev lo; done
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0

serve_dns() { dnsmasq -C /dev/null -u root --pid-file= -R -h --bind-interfaces --local=/#/ --listen-address="$1" "${@:2}"; }
serve_dns 203.0.113.1 --host-record={www,shadowed}.outside.test,203.0.113.1 --host-record=many.outside.test,192.0.2.{1..40} \
  --srv-host=_pg._tcp.outside.test,www.outside.test,5432
serve_dns 203.0.113.53 --host-record={www.outside.test\,192.0.2.53,wiki.corp.test\,192.0.2.54,wiki.eu.corp.test\,192.0.2.55} \
  --host-record=wiki.eu,192.0.2.56

mount -t tmpfs pages /mnt
mkdir /mnt/cgi-bin
echo outside >/mnt/index.html
install /dev/stdin /mnt/cgi-bin/peer <<'PAGE'
#!/bin/sh
printf '\r\n%s\n' "$REMOTE_ADDR"
PAGE
busybox httpd -h /mnt -p 203.0.113.1:80
busybox httpd -h /mnt -p '[2001:db8::1]:81'
echo ready
exec cat
