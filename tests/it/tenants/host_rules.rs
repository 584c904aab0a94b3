//! The host's own NAT rules, routes, name servers and MTU beside tenants and bridges with `--nat`.

use super::site::{TenantFixture, publish_tcp_udp_args};

const SOURCES: &str = "
    a1 203.0.113.1:80    far 192.168.7.3
    n1 203.0.113.1:80    far 192.168.7.3
    a1 192.168.7.9:80    far 192.168.7.2  # the rule is for another destination
    n1 192.168.7.9:80    far 192.168.7.2
    far 192.168.7.2:8080 a1 192.168.7.9
";

#[test]
fn the_administrators_snat_comes_before_netpipes() {
    // Of two chains with one priority, the kernel asks the newer first.
    for priority in [100, 110] {
        let mut site = TenantFixture::new();
        site.host.sh(&format!(
            "nft 'table inet mine {{ chain out {{ type nat hook postrouting priority {priority}; \
             ip daddr 203.0.113.1 snat ip to 192.168.7.3; \
             ip6 daddr fd00:203:0:113::1 snat ip6 to fd00:192:168:7::3; }}; }}'"
        ));
        site.add_network("shop", "10.1.0.0", "--tenant acme");
        site.add_network("lan", "10.5.0.0", "--bridge br0 --nat");
        site.attach("a1", "shop", "10.1.0.5", &publish_tcp_udp_args("8080:80"));
        site.attach("n1", "lan", "10.5.0.5", "");
        site.assert_reachability(SOURCES);
    }
}

#[test]
fn a_chosen_subnet_avoids_name_servers_and_the_routes_of_other_tables() {
    let host = TenantFixture::new().host;
    host.sh(&format!(
        "set -e; cd {}; echo nameserver 10.64.0.2 >resolv.conf; mount --bind resolv.conf /etc/resolv.conf
        ip route add 10.64.4.0/24 via 192.168.7.9 table 52; ip route add default via 192.168.7.9 table 52",
        host.directory().display()
    ));
    let added = host.netpipe("network add shop").status(0);
    added.stdout_has("10.64.8.0/22");
}

#[test]
fn a_route_and_a_bridge_with_nat_warn_in_either_order() {
    let host = TenantFixture::new().host;
    let (route, warning) = (
        "direct-route add 10.6.0.0/24 via 192.168.7.9",
        "network `lan` has NAT, so other hosts, such as that of 10.6.0.0/24, reach only its published ports",
    );
    assert!(!host.netpipe(route).status(0).err.contains("NAT"));
    let added = host.netpipe("network add lan --bridge br0 --subnet 10.5.0.0/24 --nat");
    added.status(0).stderr_has(warning);
    host.netpipe("direct-route del 10.6.0.0/24").status(0);
    host.netpipe(route).status(0).stderr_has(warning);
}

#[test]
fn containers_fit_the_mtu_of_the_default_route() {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    for (last, card, option, mtu) in
        [(5, 1400, "", "1400"), (6, 1400, "--mtu 1450", "1450"), (7, 9000, "", "1500")]
    {
        let name = format!("a{last}");
        site.host.sh(&format!("ip link set eth0 mtu {card}"));
        site.attach(&name, "shop", &format!("10.1.0.{last}"), option);
        let link = site.host.get_container(&name).sh("ip link show eth1");
        assert!(link.contains(&format!(" mtu {mtu} ")), "{link}");
    }
    site.host.netpipe("check").status(0);
    site.assert_reachability("a5 203.0.113.1:80 far 192.168.7.2");
}

#[test]
fn client_keeps_its_address_under_masquerade_or_denied_explains_why_not() {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.attach("a1", "shop", "10.1.0.5", &(publish_tcp_udp_args("8080:80") + " --in lan"));
    site.attach("a2", "shop", "10.1.0.6", &publish_tcp_udp_args("8081:80"));
    let (host, far) = (&site.host, site.host.get_container("far"));
    let comes_from = |ip: &str| {
        let (to, nodad) =
            if ip.contains(':') { ("fd00:192:168:7::2", "nodad") } else { ("192.168.7.2", "") };
        far.sh(&format!(
            "ip address replace {ip} dev lo {nodad}; ip route replace {to} dev eth0 src {ip}"
        ));
        to
    };
    host.sh("for it in iptables-legacy ip6tables-nft; do $it -w -t nat -A POSTROUTING -j MASQUERADE; done");
    for (ip, answer) in [
        ("100.90.0.2", "8080 a1"),
        ("fd7a:115c:a1e0::2", "8080 a1"),
        ("203.0.113.1", "8081 a2"),
        ("2001:db8::2", "8081 a2"),
    ] {
        site.assert_reachability(&format!("far 4 {}:{answer} {ip}", comes_from(ip)));
    }
    // Only masquerading lets a client in the tenant's own subnet get an answer.
    comes_from("10.1.0.9");
    site.assert_reachability(
        "far 4 192.168.7.2:8081 a2
        a1 192.168.7.2:8081 a2
        side 4 192.168.8.2:8080 -",
    );
    for line in ["denied", "denied --suggest"] {
        let said = host.netpipe(line).status(0).stderr_has("MASQUERADE").out;
        assert!(said.contains("masqueraded") && !said.contains("from internet"), "{said}");
    }
    host.sh("iptables-legacy -w -t nat -I POSTROUTING -o npr+ -j ACCEPT");
    site.assert_reachability("side 4 192.168.8.2:8080 a1 192.168.8.9");
}
