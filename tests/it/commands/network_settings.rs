//! A network's `--mtu` and `--parent`, as its containers inherit them.

use crate::support::wan::assert_path_mtu;
use crate::support::{Container, Host, fixtures, needs};

fn read_mtu(container: &Container) -> u32 {
    let link = container.sh("ip -o link show eth1");
    let (_, rest) = link.split_once(" mtu ").unwrap();
    rest.split(' ').next().unwrap().parse().unwrap()
}

fn attach(host: &Host, name: &str, args: &str) -> Container {
    let container = host.add_container(name);
    host.netpipe(format!("attach netns:{name} {args}")).status(0);
    container
}

/// `definition` creates the network `shop`, whose containers have the MTU 1500 by default.
fn containers_follow(host: &Host, definition: &str) {
    let add = format!("network add shop --subnet 10.1.0.0/24 {definition}");
    host.netpipe(format!("{add} --mtu 1400")).status(0);
    let web = attach(host, "web", "shop");
    let db = attach(host, "db", "net:shop --mtu 1500");
    let mtus = || [&web, &db].map(read_mtu);
    assert_eq!(mtus(), [1400, 1500]);
    let index = || web.sh("ip -o link show eth1 | cut -d: -f1");
    let first_index = index();

    host.netpipe("network add shop --mtu 1300 --dry-run").stdout_has("gets the MTU 1300");
    assert_eq!(mtus(), [1400, 1500]);
    host.netpipe("network add shop --mtu 1300").status(0);
    assert_eq!((mtus(), index()), ([1300, 1500], first_index));
    host.netpipe("check").status(0);
    host.netpipe("network list").stdout_has(" 1300");

    let file = host.netpipe("export").status(0).out;
    assert_eq!(file.matches("mtu:").count(), 2, "{file}");
    host.command("plan -f - --exit-code").stdin_text(&file).run().status(0);

    host.netpipe("network add shop --mtu 1200")
        .status(3)
        .stderr_has("crosses 1280")
        .stderr_has("netpipe detach netns:web");

    host.netpipe("attach netns:db net:shop --exact").status(0);
    assert_eq!(mtus(), [1300, 1300]);
    web.sh("ip link del eth1");
    host.netpipe("check --repair").status(0);
    assert_eq!(mtus(), [1300, 1300]);

    host.netpipe(format!("{add} --exact")).status(0);
    assert_eq!(mtus(), [1500, 1500]);
    host.netpipe("check").status(0);
}

#[test]
fn containers_on_a_bridge_follow_the_mtu() {
    containers_follow(&Host::new(), "--bridge br0");
}

#[test]
fn routed_containers_follow_the_mtu() {
    if needs("nftables") {
        containers_follow(&Host::new(), "--tenant acme");
    }
}

#[test]
fn macvlans_follow_the_mtu() {
    if needs("macvlan") {
        let host = Host::new();
        fixtures::create_lan(&host);
        containers_follow(&host, "--parent eth0");
    }
}

#[test]
fn a_vlans_mtu_applies_to_its_gateway_and_not_to_other_vlans() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    host.start_ovs();
    for (name, number) in [("narrow", 1), ("usual", 2)] {
        host.netpipe(format!(
            "network add {name} --tenant acme --bridge ovs0 --vlan {number}0 --subnet 10.{number}.0.0/24"
        ))
        .status(0);
    }
    let web = attach(&host, "web", "narrow 10.1.0.5/24");
    let db = attach(&host, "db", "usual 10.2.0.5/24");

    host.netpipe("network add narrow --mtu 1400").status(0);
    assert_eq!([&web, &db].map(read_mtu), [1400, 1500]);
    assert!(db.eventually_reaches("10.1.0.5"));
    // The router must report the VLAN's smaller MTU, because the bridge would drop the packet silently.
    db.try_sh("ping -c 1 -W 1 -M do -s 1472 10.1.0.5");
    assert!(db.sh("ip route get 10.1.0.5").contains("mtu 1400"));
    assert_path_mtu(&db, "10.2.0.1", 1500);
    host.netpipe("check").status(0);

    host.netpipe(
        "network add narrow --tenant acme --bridge ovs0 --vlan 10 --subnet 10.1.0.0/24 --exact",
    )
    .status(0);
    assert_path_mtu(&web, "10.1.0.1", 1500);
    host.netpipe("check").status(0);
}

#[test]
fn a_parent_connects_containers_to_its_lan_and_is_fixed_while_in_use() {
    if !needs("macvlan") {
        return;
    }
    let host = Host::new();
    fixtures::create_lan(&host);
    host.sh("ip link add eth9 up type veth peer name end9");
    host.netpipe(
        "network add lan --parent eth0 --subnet 192.168.7.0/24 --gateway 192.168.7.1 \
         --default-route --range 192.168.7.100-192.168.7.199 --dns 192.168.7.1",
    )
    .status(0);
    host.netpipe("network show lan").stdout_has("macvlan:eth0");
    let web = host.add_container("web");
    host.netpipe("attach netns:web lan --no-probe")
        .status(0)
        .stderr_has("does not get its network's DNS servers (192.168.7.1)");
    assert!(web.sh("ip -d link show eth1").contains("macvlan"));
    assert!(web.sh("ip route").contains("default via 192.168.7.1"));
    assert!(web.eventually_reaches("192.168.7.9"));

    // A NIC's name selects its network, as a bridge's does.
    let db = attach(&host, "db", "eth0 auto --no-probe");
    assert!(db.sh("ip address").contains("192.168.7.101/24"));

    let before = host.snapshot();
    for change in ["--parent eth9", "--vlan 10"] {
        host.netpipe(format!("network add lan {change}"))
            .status(3)
            .stderr_has("would stay behind in `eth0`");
    }
    before.assert_same(&host.snapshot());

    for name in ["web", "db"] {
        host.netpipe(format!("detach netns:{name}")).status(0);
    }
    host.netpipe("network add lan --parent eth9").status(0);
}

#[test]
fn a_file_declares_a_network_with_a_parent_and_its_containers() {
    if !needs("macvlan") {
        return;
    }
    let host = Host::new();
    fixtures::create_lan(&host);
    let web = host.add_container("web");
    for mtu in [1400, 1300] {
        let file = format!(
            "version: 1\nname: site\n\
             networks: {{lan: {{parent: eth0, subnet: 10.1.0.0/24, mtu: {mtu}}}}}\n\
             attachments: {{'netns:web': [{{link: 'net:lan', no-probe: true}}]}}"
        );
        host.command("apply -f -").stdin_text(&file).run().status(0);
        assert_eq!(read_mtu(&web), mtu);
        host.command("plan -f - --exit-code").stdin_text(&file).run().status(0);
    }
}

#[test]
fn invalid_settings_are_refused_with_a_hint() {
    let host = Host::new();
    host.sh("set -e; ip link add eth0 up type veth peer name eth1; ip link add theirs type bridge");
    host.netpipe("bridge add br0 --port eth1").status(0);
    let before = host.snapshot();
    #[rustfmt::skip]
    let rows = [
        ("--parent eth0", 2, "needs --subnet"),
        ("--parent eth0 --vlan 10", 2, "needs --subnet"),
        ("--parent eth0 SUBNET --bridge br0", 2, "either --bridge or --parent"),
        ("--parent eth0 SUBNET --tenant acme", 2, "no tenant or NAT"),
        ("--parent eth0 SUBNET --nat", 2, "no tenant or NAT"),
        ("--parent eth0 SUBNET --port-security", 2, "needs a bridge"),
        ("--parent eth0 SUBNET --vlan auto", 2, "needs a bridge"),
        ("--parent eth7 SUBNET", 4, "no such network card"),
        ("--parent eth0 SUBNET --mtu 9000", 3, "ip link set eth0 mtu 9000"),
        ("--bridge br0 SUBNET --mtu 9000", 3, "--mtu 1500 or less"),
        ("--bridge theirs SUBNET --mtu 9000", 3, "would raise"),
        ("--ipv6 --mtu 1200", 2, "at least 1280"),
        ("--subnet fd00::/64 --mtu 1200", 2, "at least 1280"),
        ("--dns 127.0.0.1", 2, "no address that a container can query"),
        ("--dns 192.0.2.1,192.0.2.1", 2, "given twice"),
        ("--dns 192.0.2.1,192.0.2.2,192.0.2.3,192.0.2.4", 2, "at most 3"),
        ("--dns 192.0.2.1 --internal", 2, "no outside names"),
        ("--dns 10.1.0.1 SUBNET --tenant acme", 2, "is the gateway"),
    ];
    for (options, status, message) in rows {
        let options = options.replace("SUBNET", "--subnet 10.1.0.0/24");
        host.netpipe(format!("network add shop {options}"))
            .status(status)
            .stderr_has(message)
            .stderr_has("hint");
    }
    before.assert_same(&host.snapshot());
}
