//! The host sees tenants at private addresses, so its rules treat them as they treat Docker's containers.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use super::site::{TenantFixture, publish_tcp_udp_args};
use super::sockets::{EchoClient, PROTOCOLS, Protocol, REPLY_TIMEOUT};
use crate::dhcp::server::start_dnsmasq;
use crate::support::needs;
use crate::support::poll::until_within;

const PRIVATE: &str = "10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16";

/// A tenant `acme` whose container `a1` publishes port 8080. `before` prepares the host.
fn site_after(before: &str) -> TenantFixture {
    let mut site = TenantFixture::new();
    site.host.sh(&format!("set -e; {before}"));
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.attach("a1", "shop", "10.1.0.5", &publish_tcp_udp_args("8080:80"));
    site
}

/// The details and fixes of `doctor`'s checks of the uplinks that have this status.
fn doctor(site: &TenantFixture, status: &str) -> Vec<(String, String)> {
    let report = site.host.netpipe("doctor --json").json();
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let all = report.as_array().unwrap().iter();
    all.filter(|it| it["check"] == "uplinks" && it["status"] == status)
        .map(|it| (text(&it["detail"]), text(&it["fix"])))
        .collect()
}

/// Deletes the state file `uplinks` and repairs, as `doctor` advises.
fn choose_again(site: &TenantFixture, fix: &str) {
    let file = site.host.state_dir().join("uplinks");
    let advice = format!("rm {} && netpipe check --repair", file.display());
    assert!(fix.ends_with(&advice), "{fix}");
    std::fs::remove_file(file).unwrap();
    site.host.netpipe("check").status(1);
    site.host.netpipe("check --repair").status(0);
    site.host.netpipe("check").status(0);
}

const WORKS: &str = "
    a1 203.0.113.1:80    far 192.168.7.2
    far 192.168.7.2:8080 a1 192.168.7.9
";

#[test]
fn a_firewall_rule_for_private_ranges_guards_a_tenants_port() {
    // As with ufw-docker, only private addresses may open a connection to private ones.
    let site = site_after(&format!(
        "nft 'table ip mine {{ chain crossing {{ type filter hook forward priority 0; ct state established accept; \
         ip saddr {{ {PRIVATE} }} accept; ip daddr {{ {PRIVATE} }} drop; }}; }}'"
    ));
    site.assert_reachability(WORKS);
    let far = site.host.get_container("far");
    let knock = "ip route replace 192.168.7.2 dev eth0 src 203.0.113.1; timeout 1 bash -c ': </dev/tcp/192.168.7.2/8080'";
    assert_eq!(far.try_sh(knock).code(), Some(124));
    site.host.sh("nft delete table ip mine");
    far.sh(&knock.replace("timeout 1", "timeout 60"));
}

#[test]
fn a_vpn_for_all_but_private_ranges_carries_a_tenant() {
    let site = site_after(&format!(
        "ip route add default via 192.168.8.9 table 52; ip rule add pref 5270 table 52
        for range in {}; do ip rule add pref 5000 to $range table main; done
        ip -n side link set lo up; ip -n side address add 198.51.100.1/32 dev lo",
        PRIVATE.replace(',', "")
    ));
    let a1 = site.host.get_container("a1");
    assert!(a1.eventually_reaches("198.51.100.1"));
    site.assert_reachability("far 192.168.7.2:8080 a1 192.168.7.9");
}

#[test]
fn a_routing_rule_for_a_tenants_subnet_is_reported_with_the_rule_that_works() {
    let site = site_after(
        "ip route add default via 192.168.8.9 table 9; ip rule add from 192.168.8.2 table 9
        ip -n side link set lo up; ip -n side address add 198.51.100.1/32 dev lo",
    );
    assert_eq!(doctor(&site, "warn"), []);
    site.host.sh("ip rule add from 10.1.0.0/24 table 9");
    let [(detail, fix)] = doctor(&site, "warn").try_into().unwrap();
    assert!(detail.contains("`from 10.1.0.0/24` misses network `shop`"));
    site.host.sh(&fix);
    assert!(site.host.get_container("a1").eventually_reaches("198.51.100.1"));
    assert_eq!(doctor(&site, "warn"), []);
}

#[test]
fn uplink_range_avoids_the_hosts_routes_and_can_be_chosen_again() {
    let site = site_after("ip route add 172.16.0.0/12 via 192.168.8.9 table 52");
    let seen = |site: &TenantFixture| doctor(site, "ok").remove(0).0;
    assert_eq!(seen(&site), "the host sees tenants in 10.251.192.0/18");
    let host = &site.host;
    host.sh("ip route flush table 52; ip route add 10.251.192.0/24 via 192.168.8.9");
    let [(detail, fix)] = doctor(&site, "warn").try_into().unwrap();
    assert!(detail.contains("`acme` hides 10.251.192.3"), "{detail}");
    choose_again(&site, &fix);
    assert_eq!(seen(&site), "the host sees tenants in 172.16.192.0/18");
    assert!(!host.sh("ip route").contains("10.251.192.3"));
    site.assert_reachability(WORKS);

    host.sh("ip route del 172.16.192.3; ip link set npr1 mtu 1400");
    let check = host.netpipe("check").status(1);
    check.stdout_has("the MTU of `npr1` is not 1500");
    host.netpipe("check --repair").status(0);
    site.assert_reachability(WORKS);

    host.netpipe("detach netns:a1").status(0);
    host.netpipe("tenant del acme").status(0);
    assert!(!host.state_dir().join("uplinks").is_symlink());
}

/// Rules as they were written for version 0.2.0, each with its removal.
const OF_LINK_LOCAL: [(&str, &str); 3] = [
    (
        "iptables-nft -A FORWARD -s 169.254.64.0/18 -d 192.168.8.0/24 -j DROP",
        "iptables-nft -D FORWARD -s 169.254.64.0/18 -d 192.168.8.0/24 -j DROP",
    ),
    (
        "iptables-legacy -w 60 -A FORWARD -s 169.254.64.3 -d 192.168.8.9 -j DROP",
        "iptables-legacy -w 60 -F",
    ),
    ("ip rule add pref 9 from 169.254.64.3 to 192.168.8.9 prohibit", "ip rule del pref 9"),
];

#[test]
fn link_local_range_stays_while_in_use_and_a_change_keeps_connections() {
    if !needs("iptables") {
        return;
    }
    for (rule, removal) in OF_LINK_LOCAL {
        let site = site_after(&format!("iptables-nft -P FORWARD DROP; {rule}"));
        let (a1, far) = (site.host.get_container("a1"), site.host.get_container("far"));
        assert!(a1.eventually_reaches("192.168.7.9") && !a1.reaches("192.168.8.9"));
        let ends = [(&a1, "203.0.113.1:80"), (&far, "192.168.7.2:8080")];
        let open = ends.into_iter().flat_map(|(from, to)| {
            let to: SocketAddr = to.parse().unwrap();
            PROTOCOLS.map(|protocol| {
                EchoClient::connect(from.namespaces(), protocol, None, to, REPLY_TIMEOUT)
            })
        });
        let open = Vec::from_iter(open.map(Result::unwrap));
        let ask = |line| {
            for it in &open {
                drop(it.round_trip(line).unwrap());
            }
        };
        ask("before");

        site.host.sh(removal);
        let [(detail, fix)] = doctor(&site, "info").try_into().unwrap();
        assert!(detail.contains("169.254.64.0/18"), "{detail}");
        choose_again(&site, &fix);
        assert_eq!(doctor(&site, "ok").len(), 1);
        ask("after");
        site.assert_reachability(WORKS);
    }
}

#[test]
fn the_hosts_helper_for_tftp_serves_a_tenant() {
    let site = site_after(
        r#"nft 'table ip mine { ct helper files { type "tftp" protocol udp; }; chain early {
            type filter hook prerouting priority 0; udp dport 69 ct helper set "files"; }; }'
        test ! -e /proc/modules || modprobe nf_nat_tftp"#,
    );
    let directory = site.host.directory().display();
    site.host.sh(&format!("echo firmware >{directory}/image"));
    let options = format!("--enable-tftp --tftp-root={directory}");
    let _server = start_dnsmasq(&site.host, &site.host.get_container("far"), &options);
    let a1 = site.host.get_container("a1");
    until_within(REPLY_TIMEOUT, "the file does not arrive", || {
        let run = a1.try_sh("timeout 3 busybox tftp -g -l - -r image 192.168.7.9");
        (run.out == "firmware\n").ok_or(run)
    });
}

#[test]
fn a_rule_for_all_link_local_sources_still_stops_the_tenants_of_an_upgraded_host() {
    let site = site_after("ip rule add pref 9 from 169.254.64.0/18 to 192.168.8.9 prohibit");
    site.host.sh(
        "ip rule del pref 9; nft 'table ip mine { chain crossing { type filter hook forward priority 0; \
         ip saddr 169.254.0.0/16 ip daddr 192.168.8.9 drop; }; }'",
    );
    let [(_, fix)] = doctor(&site, "info").try_into().unwrap();
    choose_again(&site, &fix);
    site.assert_reachability("a1 203.0.113.1:80 far 192.168.7.2\n a1 4 192.168.8.9:80 -");
}

#[test]
fn the_hosts_helper_for_ftp_opens_a_published_servers_passive_port() {
    let mut site = site_after(
        r#"nft 'table ip mine { ct helper files { type "ftp" protocol tcp; }; chain early {
            type filter hook prerouting priority -150; tcp dport 21 ct helper set "files"; }; }'
        test ! -e /proc/modules || modprobe nf_nat_ftp"#,
    );
    site.attach("a2", "shop", "10.1.0.6", "-p 21:21");
    site.assert_reachability(WORKS);
    let (a2, far) = (site.host.get_container("a2"), site.host.get_container("far"));
    let listener = a2.namespaces().run(|| TcpListener::bind("0.0.0.0:21")).unwrap();
    let client = far.namespaces().run(|| TcpStream::connect("192.168.7.2:21"));
    let (client, (mut server, _)) = (client.unwrap(), listener.accept().unwrap());
    client.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    let mut lines = BufReader::new(&client).lines();
    let mut tell = |line: &str| {
        server.write_all(format!("{line}\r\n").as_bytes()).unwrap();
        lines.next().unwrap().unwrap()
    };
    tell("220 ready");
    // Both translations change the length of the line, and the next one must still arrive.
    let passive = tell("227 Entering Passive Mode (10,1,0,6,0,80)");
    assert_eq!(passive, "227 Entering Passive Mode (192,168,7,2,0,80)");
    // The port is open for one connection only.
    let to = "192.168.7.2:80".parse().unwrap();
    let data =
        EchoClient::connect(far.namespaces(), Protocol::Tcp, None, to, REPLY_TIMEOUT).unwrap();
    assert_eq!(data.round_trip("file").unwrap().0, "a2");
    assert_eq!(tell("226 done"), "226 done");
}
