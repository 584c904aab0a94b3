//! Tenants, NAT and published ports in topology files.

use std::net::TcpListener;

use crate::support::{Host, RunOutput, Snapshot, fixtures, routers};

/// `back` and `out` leave their subnets open, and `first` has the one that netpipe would choose.
const FILE: &str = "\
version: 1
name: site
networks:
  back: {tenant: acme, internal: true}
  first: {tenant: acme, subnet: 10.64.0.0/22}
  shop: {tenant: acme, subnet: 10.1.0.0/24, ipv6: true}
  blog: {tenant: emca, subnet: 10.1.0.0/24}
  out: {nat: true, bridge: br0}
attachments:
  netns:web:
    - {link: 'net:shop', ifname: eth1, publish: ['8080:80', '127.0.0.1:53:53/udp'], aliases: [www]}
    - {link: 'net:back'}
  netns:twin:
    - {link: 'net:blog', address: 10.1.0.2/24, publish: '8081:80'}
  netns:plain:
    - {link: 'net:out', publish: '8082:80'}
";

const NOTHING: &str = "0 added, 0 changed, 0 removed, 9 unchanged\n";

fn host() -> Host {
    let host = Host::new();
    fixtures::create_lan(&host);
    for name in ["web", "twin", "plain"] {
        host.add_container(name);
    }
    host
}

fn run(host: &Host, line: &str, file: &str) -> RunOutput {
    host.command(format!("{line} -f -")).stdin_text(file).run()
}

fn snapshot(host: &Host) -> Snapshot {
    routers::add_to_snapshot(host.snapshot(), host)
}

fn export(host: &Host) -> String {
    host.netpipe("export").status(0).out
}

#[test]
fn a_file_is_planned_applied_repaired_exported_and_pruned() {
    let host = host();
    let empty = host.kernel_snapshot();
    let before = snapshot(&host);
    let plan = run(&host, "plan", FILE)
        .status(0)
        .stdout_has("netpipe network add back --tenant acme --internal --subnet 10.64.4.0/22")
        .stdout_has("9 to add, 0 to change");
    before.assert_same(&snapshot(&host));
    let made = run(&host, "apply", FILE).status(0);
    for line in made.out.lines() {
        // The chosen IPv6 subnet depends on the store, which `plan` does not create.
        if let Some(network) = line.strip_prefix("created: network ") {
            let network = network.split(',').next().unwrap();
            assert!(plan.out.contains(&format!("+ {network}")), "{line}");
        }
    }
    for name in ["web", "twin", "plain"] {
        assert!(host.get_container(name).eventually_reaches("192.168.7.1"), "{name}");
    }
    let (whole, exported) = (snapshot(&host), export(&host));
    for implied in ["route", "metric", "npr"] {
        assert!(!exported.contains(implied), "{exported}");
    }
    for file in [FILE, &exported] {
        run(&host, "apply --prune", file).status(0).stdout(NOTHING);
    }
    whole.assert_same(&snapshot(&host));

    let fresh = self::host();
    run(&fresh, "apply", &exported).status(0);
    assert_eq!(export(&fresh), exported);
    for name in ["web", "twin", "plain"] {
        let routes =
            |host: &Host| host.get_container(name).sh("ip route; ip -6 route | grep via; true");
        assert_eq!(routes(&fresh), routes(&host));
    }

    host.sh("nft flush ruleset && ip netns del $(basename /run/netns/netpipe-acme-*)");
    run(&host, "plan --exit-code", FILE)
        .status(5)
        .stdout_has("`netpipe-nat` is missing")
        .stdout_has("its network namespace");
    run(&host, "apply", FILE).status(0);
    host.netpipe("check").status(0);
    whole.assert_same(&snapshot(&host));

    run(&host, "apply --prune", "version: 1\nname: site\n").status(0);
    empty.assert_same(&routers::add_to_snapshot(host.kernel_snapshot(), &host));
}

#[test]
fn a_changed_file_changes_ports_and_networks() {
    let host = host();
    run(&host, "apply", FILE).status(0);
    let apply = |line: &str, file: &str| {
        run(&host, &line.replace("apply", "plan"), file).status(0);
        run(&host, line, file).status(0);
        run(&host, line, file).status(0).stdout(NOTHING);
        host.netpipe("check").status(0);
        export(&host)
    };
    let fewer = FILE.replace(", '127.0.0.1:53:53/udp'], aliases: [www]", "]");
    assert!(apply("apply", &fewer).contains("www"));
    let now = apply("apply --prune", &fewer);
    assert!(!now.contains("www") && !now.contains("udp"), "{now}");

    // The container that takes over the port comes first in the file.
    let swapped = fewer.replace("8081:80", "8083:80").replace("8080:80", "8081:80");
    let now = apply("apply --prune", &swapped);
    assert!(now.contains("8083:80") && !now.contains("8080:80"), "{now}");

    // The renamed network needs the old one's subnet.
    let renamed = swapped.replace("blog", "news");
    assert!(!apply("apply --prune", &renamed).contains("blog"));

    let open = renamed.replace(", internal: true", "");
    run(&host, "apply --prune", &open)
        .status(3)
        .stderr_has(":4:3: networks.back: `netns:web` is in network `back`");
    let open = open.replace("    - {link: 'net:back'}\n", "");
    run(&host, "apply --prune", &open).status(0);
    assert!(!export(&host).contains("internal"));
}

#[test]
fn conflicts_are_reported_with_their_position_before_any_change() {
    let host = host();
    for line in [
        "network add old --tenant emca --subnet 10.9.0.0/24",
        "attach netns:twin net:old --publish 9000:80",
    ] {
        host.netpipe(line).status(0);
    }
    let _server = host.namespaces().run(|| TcpListener::bind("0.0.0.0:9001").unwrap());
    let before = snapshot(&host);
    let file = "\
version: 1
networks:
  shop: {tenant: acme, subnet: 10.1.0.0/24}
  twice: {tenant: acme, subnet: 10.1.0.128/25}
  new: {tenant: emca, subnet: 10.9.0.0/16}
  lan: {tenant: acme, subnet: 192.168.7.0/24}
  back: {tenant: acme, internal: true}
attachments:
  netns:web:
    - {link: 'net:shop', publish: '8080-8089:80-89'}
    - {link: 'net:back', publish: '7000:80'}
    - {link: br9, address: none, publish: '7001:80'}
  netns:plain:
    - {link: 'net:shop', publish: '8085:80'}
    - {link: 'net:shop', publish: '9000:80'}
    - {link: 'net:shop', publish: '9001:80'}
    - {link: 'net:shop', address: dhcp}
";
    for verb in ["plan", "apply"] {
        let told = run(&host, verb, file).status(2).stdout("").err;
        for (place, cause) in [
            (":4:3: networks.twice", "network `shop`"),
            (":5:3: networks.new", "network `old`"),
            (":6:3: networks.lan", "192.168.7."),
            (":11:7: attachments.netns:web[1]", "internal"),
            (":12:7: attachments.netns:web[2]", "nat: true"),
            (":14:7: attachments.netns:plain[0]", "netns:web[0]"),
            (":15:7: attachments.netns:plain[1]", "netns:twin"),
            (":16:7: attachments.netns:plain[2]", "9001"),
            (":17:7: attachments.netns:plain[3]", "dhcp"),
        ] {
            let is_it = |error: &str| error.contains(place) && error.contains(cause);
            assert!(told.split("error: ").any(is_it), "{place}: {told}");
        }
        assert!(told.contains("has 9 errors"), "{told}");
    }
    before.assert_same(&snapshot(&host));
}
