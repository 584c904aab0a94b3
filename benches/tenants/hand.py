"""A tenant's router made with iproute2 and nft: the peer of netpipe's for throughput."""

import subprocess

from run import fail

ROUTER = """
table ip hand {
  map ports { type inet_proto . inet_service : ipv4_addr . inet_service; }
  chain source { type filter hook prerouting priority raw
    iifname "c*" fib saddr . iif oif missing drop; }
  chain pre { type nat hook prerouting priority dstnat
    iifname "out0" dnat ip to meta l4proto . th dport map @ports; }
  chain post { type nat hook postrouting priority srcnat; oifname "out0" masquerade; }
  chain pass { type filter hook forward priority 0
    ct state established,related accept; ct state invalid drop
    iifname "out0" ct status dnat accept; iifname "out0" drop; }
}"""
HOST = """
table ip hand {
  map ports { type inet_proto . inet_service : ipv4_addr; }
  chain pre { type nat hook prerouting priority dstnat
    fib daddr type local dnat to meta l4proto . th dport map @ports; }
  chain post { type nat hook postrouting priority srcnat; iifname "np*" masquerade; }
  chain own { type filter hook input priority 0
    iifname "np*" ct state established,related accept; iifname "np*" drop; }
  chain pass { type filter hook forward priority 0
    oifname "np*" ct state established,related accept; oifname "np*" ct status dnat accept
    oifname "np*" drop; }
}"""
MEMBERS = """
table ip members {
  set members { type ipv4_addr; elements = { OTHER }; }
  chain pre { type filter hook prerouting priority raw; udp dport 4789 notrack; }
  chain out { type filter hook output priority raw; udp dport 4789 notrack; }
  chain own { type filter hook input priority 0; udp dport 4789 ip saddr != @members drop; }
  chain pass { type filter hook forward priority 0; udp dport 4789 ip daddr @members drop; }
}"""


def sh(script: str) -> str:
    """The output of a script that has to succeed."""
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, check=False)
    if done.returncode:
        fail(f"{script}: {done.stderr}")
    return done.stdout


def by_hand(host: str, containers: dict[str, str]) -> None:
    """Gives the namespace `host` a tenant with 10.1.0.0/24, and each container its address."""
    router = f"{host}-router"
    sh(f"""
        ip netns add {router}; ip -n {router} link set lo up
        for one in {host} {router}; do ip netns exec $one sysctl -qw net.ipv4.ip_forward=1; done
        ip -n {host} link add np1 up type veth peer name out0 netns {router}
        ip -n {host} address add 169.254.77.2/31 dev np1
        ip -n {router} address add 169.254.77.3/31 dev out0; ip -n {router} link set out0 up
        ip -n {router} route add default via 169.254.77.2
        ip -n {router} address add 10.1.0.1/32 dev lo
        ip -n {router} route add unreachable 10.1.0.0/24
        echo '{ROUTER}' | ip netns exec {router} nft -f -
        echo '{HOST}' | ip netns exec {host} nft -f -""")
    for nth, (name, address) in enumerate(containers.items()):
        sh(f"""
            ip -n {router} link add c{nth} up type veth peer name eth1 netns {name}
            ip netns exec {router} sysctl -qw net.ipv4.conf.c{nth}.proxy_arp=1 \
              net.ipv4.neigh.c{nth}.proxy_delay=0
            ip -n {router} route add {address} dev c{nth} src 10.1.0.1
            ip -n {name} address add {address}/24 dev eth1; ip -n {name} link set eth1 up
            ip -n {name} route add default via 10.1.0.1""")


def joined_by_hand(host: str, own: tuple[int, str], other: tuple[int, str], far: str) -> None:
    """Leads the router of `by_hand` by VXLAN to the container `far` on another host. Each host is
    a number and an address."""
    router, macs = f"{host}-router", [f"02:6e:70:00:00:{one[0]:02x}" for one in (own, other)]
    sh(f"""
        ip -n {host} link add vx netns {router} address {macs[0]} mtu 1450 type vxlan id 101 \
          dstport 4789 local {own[1]} nolearning
        ip netns exec {router} sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.vx.rp_filter=0
        ip -n {router} link set vx up
        ip -n {router} neigh replace 169.254.128.{other[0]} lladdr {macs[1]} dev vx nud permanent
        bridge -n {router} fdb replace {macs[1]} dev vx dst {other[1]} self permanent
        ip -n {router} route replace {far} via 169.254.128.{other[0]} dev vx onlink
        echo '{MEMBERS.replace("OTHER", other[1])}' | ip netns exec {host} nft -f -""")
