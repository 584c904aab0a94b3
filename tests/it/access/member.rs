//! The host as a member of a tenant's network.

use std::net::Ipv6Addr;

use crate::converge::agent::Agent;
use crate::support::fixtures::set_stale_boot_id_in_records;
use crate::support::poll::until;
use crate::support::{Host, needs};
use crate::tenants::site::{TenantFixture, publish_tcp_udp_args};

const ATTACH: &str = "attach host net:shop 10.1.0.250/24,fd00:10:1::250/64";

/// Tenant acme has `web` and `job` in `shop`, and `db` in an internal network. `twin` has the address of `web` in
/// another tenant, and `guest` is in a third one. The host answers at the ports 81 and 82.
fn site() -> TenantFixture {
    let mut site = TenantFixture::new();
    let anywhere = (Ipv6Addr::UNSPECIFIED, 82).into();
    site.servers.add("host", site.host.namespaces(), anywhere);
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("vault", "10.3.0.0", "--tenant acme --internal");
    site.add_network("blog", "10.1.0.0", "--tenant emca");
    site.add_network("wiki", "10.4.0.0", "--tenant mace");
    site.attach("web", "shop", "10.1.0.5", &publish_tcp_udp_args("8080:80"));
    site.attach("job", "shop", "10.1.0.6", "");
    site.attach("db", "vault", "10.3.0.5", "");
    site.attach("twin", "blog", "10.1.0.5", &publish_tcp_udp_args("8081:80"));
    site.attach("guest", "wiki", "10.4.0.5", "");
    site
}

#[track_caller]
fn opens(host: &Host, target: &str, list: &str) {
    host.netpipe(["attach", target, "net:shop", "--in", list]).status(0);
}

/// The host's link into a tenant.
fn link(host: &Host) -> String {
    let shown = host.netpipe("show host --json").json();
    shown[0]["ifname"].as_str().unwrap().to_owned()
}

#[test]
fn attached_host_reaches_its_tenant_and_opens_only_listed_ports() {
    if !needs("nftables") {
        return;
    }
    let site = site();
    let host = &site.host;
    let whole = "ip route show default; ip -6 route show default; cat /etc/resolv.conf
        grep -s . /proc/sys/net/ipv[46]/conf/all/* /proc/sys/net/ipv[46]/conf/lo/*; true";
    let (before, settings) = (host.snapshot(), host.sh(whole));
    // The network's default must not open the host.
    host.netpipe("network add shop --in any").status(0);
    host.netpipe(ATTACH).status(0).stdout_has("attached: host");
    assert_eq!(host.sh(whole), settings);
    site.assert_reachability(
        "host 10.1.0.5:80 web 10.1.0.250
         host 10.3.0.5:80 db 10.1.0.250
         far 192.168.7.2:8080 web 192.168.7.9
         far 192.168.7.2:8081 twin 192.168.7.9
         host 192.168.7.2:8081 twin
         twin 203.0.113.1:80 far
         web 10.1.0.250:81 -",
    );
    opens(host, "host", "81 81/udp from web db");
    opens(host, "netns:job", "80 80/udp from host");
    host.netpipe("attach host net:shop").stdout_has("unchanged");
    site.assert_reachability(
        "web 10.1.0.250:81 host 10.1.0.5
         db 10.1.0.250:81 host 10.3.0.5
         host 10.1.0.6:80 job
         web 10.1.0.6:80 -
         web 10.1.0.250:82 -
         job 10.1.0.250:81 -
         web 192.168.7.2:81 -",
    );
    for ends in ["host netns:web 80", "host db 80", "netns:web host 81"] {
        host.netpipe(format!("trace {ends}")).status(0);
    }
    host.netpipe("check").status(0).stdout_has("host nph");

    // Docker and many VPNs turn on forwarding for all links, and masquerade.
    opens(host, "host", "any");
    host.sh("set -e; sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
        nft 'table inet mine { chain out { type nat hook postrouting priority 100; iifname eth1 masquerade; }; }'");
    host.netpipe("check --repair").status(0);
    site.assert_reachability(
        "side 192.168.7.9:80 far
         job 10.1.0.250:82 host
         side 10.1.0.5:80 -
         guest 10.1.0.5:80 -
         guest 10.3.0.5:80 -
         far 10.1.0.250:81 -
         job 10.1.0.250:8081 -",
    );
    // Only the table `netpipe-host` blocks these connections.
    host.sh("nft delete table inet netpipe-host");
    site.assert_reachability("guest 10.1.0.5:80 web 10.1.0.250");
    host.netpipe("check").status(1);

    host.netpipe("detach host").status(0);
    site.assert_reachability("host 10.1.0.5:80 -");
    let left = before.difference(&host.snapshot());
    let is_members = |line: &String| line.contains("nph") || line.contains(".250");
    assert!(!left.iter().any(is_members), "{left:#?}");
}

#[test]
fn engine_gateway_addresses_reach_the_hosts_open_ports() {
    if !needs("nftables") || !needs("iptables") {
        return;
    }
    let site = site();
    let host = &site.host;
    // An engine has published two ports, with either kind of rule.
    host.sh("set -e; ip link add docker0 up type bridge; ip address add 172.30.0.1/24 dev docker0
        ip address add fd00:172:30::1/64 dev docker0 nodad
        for by in tcp udp; do iptables-nft -t nat -A PREROUTING -p $by --dport 90 -j DNAT --to 192.168.7.9:80; done
        nft 'table ip engine { chain ports { type nat hook prerouting priority -100; tcp dport 91 dnat to 192.168.7.9:80; }; }'");
    host.netpipe(ATTACH).status(0);
    opens(host, "host", "81 81/udp from web");
    site.assert_reachability(
        "web 172.30.0.1:81 host 10.1.0.5
         web 10.1.0.1:81 host 10.1.0.5
         web 172.30.0.1:82 -
         job 172.30.0.1:81 -
         job 10.1.0.1:81 -
         twin 172.30.0.1:81 -",
    );
    for gateway in ["172.30.0.1", "10.1.0.1"] {
        host.netpipe(format!("trace netns:web {gateway} 81"))
            .status(0)
            .stdout_has("to this host's address 10.1.0.250");
        host.netpipe(format!("trace netns:job {gateway} 81"))
            .status(1)
            .stdout_has("has no entry for port 81");
    }
    opens(host, "host", "web");
    host.netpipe(format!("attach netns:guest net:wiki{}", publish_tcp_udp_args("8082:80")))
        .status(0);
    site.assert_reachability(
        "web 172.30.0.1:82 host
         job 172.30.0.1:8081 twin
         job 172.30.0.1:8082 guest
         job 4 172.30.0.1:90 far
         job 4 172.30.0.1:91/tcp far",
    );
    host.netpipe("trace netns:web 172.30.0.1 8081").status(0).stdout_has("port 8081 is published");
    host.netpipe("check --repair").status(0);
    let nft = format!("ip netns exec {} nft", site.router_netns_name("acme"));
    host.sh(&format!("{nft} list ruleset; {nft} delete table inet netpipe-host-gateway"));
    host.netpipe("check").status(1);
    host.netpipe("check --repair").status(0);
    site.assert_reachability("web 172.30.0.1:82 host");
    host.netpipe("detach host").status(0);
    assert!(!host.sh(&format!("{nft} list tables")).contains("gateway"));
}

#[test]
fn attach_host_refuses_unsuitable_networks() {
    if !needs("nftables") {
        return;
    }
    let site = TenantFixture::new();
    let host = &site.host;
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("back", "10.2.0.0", "--tenant acme");
    site.add_network("office", "10.7.0.0", "--tenant acme");
    site.add_network("flat", "10.5.0.0", "--tenant emca --layer2");
    site.add_network("vpn", "10.8.0.0", "--tenant emca");
    host.sh("ip route add 10.7.0.0/24 via 192.168.7.9; ip route add 10.8.0.0/16 via 192.168.7.9 table 52
        ip route add 0.0.0.0/1 via 192.168.7.9");
    let before = host.snapshot();
    let option = |name: &str| format!("{name} cannot be used when the target is the host");
    for (words, code, why) in [
        ("net:shop --out none", 2, option("--out")),
        ("net:shop -p 80:80", 2, option("--publish")),
        ("net:shop --default-route", 2, option("--default-route")),
        ("net:shop -i eth5", 2, option("--ifname")),
        ("net:shop 10.1.0.9/24@10.1.0.1", 2, "without a gateway".into()),
        ("br0 10.0.0.5/24", 2, "routed network".into()),
        ("br0 10.0.0.5/24", 2, "bridge add BRIDGE --address".into()),
        ("macvlan:eth0 10.0.0.5/24", 2, "--host-shim --exact".into()),
        ("net:flat", 2, "--layer2".into()),
        ("net:vpn", 3, "its route to 10.8.0.0/16".into()),
    ] {
        let run = host.netpipe(format!("attach host {words}"));
        run.status(code).stderr_has(&why);
    }
    host.netpipe("attach host net:shop --dry-run").status(0);
    before.assert_same(&host.snapshot());

    let attached = host.netpipe(ATTACH).status(0);
    attached.stderr_has("no route to the tenant's subnet 10.7.0.0/24");
    assert!(host.sh("ip route get 10.7.0.9").contains("dev eth0"));
    // Other tenants may still have the same subnets, but the host cannot be in both.
    site.add_network("blog", "10.1.0.0", "--tenant emca");
    site.add_network("wiki", "10.2.0.0", "--tenant mace");
    for network in ["blog", "wiki", "back"] {
        let run = host.netpipe(format!("attach host net:{network}"));
        run.status(3).stderr_has("the host already routes");
    }
    host.netpipe("network del shop").status(3);
    site.add_network("news", "10.9.0.0", "--tenant mace");
    host.netpipe("attach host net:news").status(0);
    host.netpipe("check").status(0);
    host.netpipe("detach host --all").status(0);
    assert!(!host.sh("nft list tables; ip link").contains("member"));

    host.sh("sysctl -qw net.ipv6.conf.lo.disable_ipv6=1");
    let run = host.netpipe("attach host net:shop").status(3);
    run.stderr_has("IPv6 is turned off");
    host.netpipe("attach host net:shop --subnet 10.1.0.0/24").status(0);
}

#[test]
fn host_attachment_survives_reboots_and_drift() {
    if !needs("nftables") {
        return;
    }
    // Without an uplink, the host has no NAT rules.
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme --internal");
    site.attach("web", "shop", "10.1.0.5", "");
    site.host.netpipe(ATTACH).status(0);
    opens(&site.host, "host", "81 81/udp from web");
    site.add_network("back", "10.2.0.0", "--tenant acme --internal");
    site.attach("db", "back", "10.2.0.5", "");
    let (host, table) = (&site.host, "host 10.2.0.5:80 db\n web 10.1.0.250:81 host");
    let link = link(host);
    site.assert_reachability(table);

    let file = host.directory().join("host.yaml");
    let exported = host.netpipe("export").status(0).stdout_has("  host:\n");
    std::fs::write(&file, &exported.out).unwrap();
    let apply = format!("apply --prune=all -f {}", file.display());
    host.netpipe("detach host").status(0);
    host.netpipe(&apply).status(0);
    let before = host.snapshot();
    host.netpipe(&apply).status(0);
    host.netpipe("gc --force").status(0);
    before.assert_same(&host.snapshot());
    site.assert_reachability(table);
    // Removing the list from the file closes the host, and does not fall back to `any`.
    let lines = exported.out.lines().filter(|line| !line.contains(" in: "));
    std::fs::write(&file, Vec::from_iter(lines).join("\n")).unwrap();
    host.netpipe(&apply).status(0);
    assert_eq!(host.netpipe("show host --json").json()[0]["in"], "none");
    opens(host, "host", "81 81/udp from web");

    let router = site.router_netns_name("acme");
    host.sh(&format!("ip link del {link}; ip netns del {router}; nft flush ruleset"));
    set_stale_boot_id_in_records(host);
    host.netpipe("check --host --repair").status(0);
    assert!(host.sh("ip route get 10.2.0.5").contains(&link));
    host.netpipe("check --repair").status(0);
    site.assert_reachability(&format!("{table}\n db 10.1.0.250:81 -"));

    let agent = Agent::start_settled(host);
    for damage in [
        format!("ip link del {link}"),
        format!("ip link set {link} down"),
        "ip route del 10.2.0.0/24".into(),
        "nft flush ruleset".into(),
    ] {
        host.sh(&damage);
        until(&damage, || host.netpipe("check").into_result());
    }
    site.assert_reachability(table);
    agent.wait_for_no_problems();
    drop(agent);

    host.netpipe("detach netns:db").status(0);
    host.netpipe("network del back").status(0);
    assert!(!host.sh("ip route; ip -6 route").contains("10.2.0.0"));
    host.netpipe("check").status(0);
}
