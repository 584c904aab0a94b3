//! Changes of an attachment that keep its interface, and the warnings of commands that leave something behind.

use crate::support::{Host, RunOutput, fixtures, needs};

fn attach_web(host: &Host, arguments: &str) -> RunOutput {
    host.netpipe(format!("attach netns:web {arguments}"))
}

fn list_addresses(host: &Host) -> String {
    host.sh("ip -n web -o address show scope global | awk '{print $4}' | xargs").trim().into()
}

fn read_ifindex(host: &Host) -> String {
    host.sh("ip -n web -o link show eth1 | cut -d : -f 1,2")
}

fn list_mtus(host: &Host) -> String {
    let links = "ip link show br0; ip -n web link show eth1; ip -n db link show eth1";
    host.sh(&format!("({links}) | awk '/mtu/ {{print $5}}' | xargs")).trim().into()
}

#[test]
fn an_address_can_be_corrected() {
    let host = Host::new();
    let web = host.add_container("web");
    host.add_container("db");
    attach_web(&host, "br0 10.0.0.5/24").status(0);
    web.sh("ip route add 10.7.0.0/24 via 10.0.0.1");
    let ifindex = read_ifindex(&host);

    attach_web(&host, "br0 10.0.0.7/24").status(3).stderr_has("--exact");
    attach_web(&host, "br0 10.0.0.7/24 -i eth1")
        .status(0)
        .stderr_has("also keeps 10.0.0.5/24")
        .stderr_has("--exact");
    assert_eq!(list_addresses(&host), "10.0.0.5/24 10.0.0.7/24");

    attach_web(&host, "br0 10.0.0.7/24 --exact --dry-run")
        .status(0)
        .stdout_has("address del 10.0.0.5/24")
        .stdout_lacks("link del");
    attach_web(&host, "br0 10.0.0.7/24 --exact")
        .status(0)
        .stdout_has("updated: netns:web eth1 in br0 with 10.0.0.7/24, freed 10.0.0.5/24");
    assert_eq!(list_addresses(&host), "10.0.0.7/24");
    assert_eq!(read_ifindex(&host), ifindex);
    web.try_sh("ip route").stdout_has("10.7.0.0/24 via 10.0.0.1");
    host.netpipe("attach netns:db br0 10.0.0.5/24").status(0);

    let before = host.snapshot();
    attach_web(&host, "br0 10.0.0.5/24 --exact").status(3);
    before.assert_same(&host.snapshot());
}

#[test]
fn only_exact_moves_the_attachment_to_another_link() {
    let host = Host::new();
    let web = host.add_container("web");
    attach_web(&host, "br0 10.0.0.5/24").status(0);
    attach_web(&host, "br0 10.0.0.5/24 --mtu 1400").status(0);
    web.try_sh("ip link show eth1").stdout_has("mtu 1400");

    attach_web(&host, "br1 10.0.20.5/24 --exact").status(0);
    assert_eq!(list_addresses(&host), "10.0.20.5/24");
    attach_web(&host, "br1 10.0.20.5/24").status(0).stderr("");

    attach_web(&host, "br3 10.0.40.5/24").status(0).stderr("");
}

#[test]
fn auto_keeps_its_address_also_on_a_new_interface() {
    let host = Host::new();
    host.add_container("web");
    host.add_container("db");
    host.netpipe("network add lan --bridge br0 --subnet 10.0.0.0/24").status(0);
    host.netpipe("attach netns:db net:lan").status(0);
    attach_web(&host, "net:lan").status(0);
    host.netpipe("detach netns:db").status(0);
    let address = list_addresses(&host);

    attach_web(&host, "net:lan -i eth1 10.0.0.77/24").status(0);
    for option in ["", "--mtu 1400", "--mac U:web", ""] {
        attach_web(&host, &format!("net:lan --exact {option}")).status(0);
        assert_eq!(list_addresses(&host), address, "{option}");
    }
}

#[test]
fn replaced_default_routes_are_restored() {
    let host = Host::new();
    let web = host.add_container("web");
    fixtures::add_default_uplink(&web);
    let before = host.snapshot();

    for (line, gateway) in [
        ("attach netns:web br0 10.0.0.5/24", "192.168.7.1"),
        ("attach netns:web br0 10.0.0.5/24@10.0.0.1 --exact", "10.0.0.1"),
        ("attach netns:web br0 10.0.0.5/24 --exact", "192.168.7.1"),
        ("attach netns:web br0 10.0.0.5/24@10.0.0.1 --exact", "10.0.0.1"),
        ("attach netns:web br1 10.1.0.5/24@10.1.0.1", "10.1.0.1"),
        ("attach netns:web br0 10.0.0.5/24@10.0.0.2 --exact", "10.1.0.1"),
        ("detach netns:web eth2", "10.0.0.2"),
        ("attach netns:web br1 10.1.0.5/24@10.1.0.1", "10.1.0.1"),
        ("attach netns:web br0 10.0.0.5/24 --exact", "10.1.0.1"),
        ("detach netns:web eth2", "192.168.7.1"),
    ] {
        host.netpipe(line).status(0);
        let found = web.sh("ip -4 route show default | cut -d ' ' -f 3");
        assert_eq!(found.trim(), gateway, "{line}");
        host.netpipe("check").status(0);
    }
    host.netpipe("detach netns:web").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn apply_changes_in_place_and_undoes_that_if_the_next_interface_fails() {
    let host = Host::new();
    host.add_container("web");
    host.add_container("db");
    host.netpipe("attach netns:db br1 10.1.0.6/24").status(0);
    let apply = |attachments: &str| {
        let file = format!("version: 1\nname: site\nattachments:\n  netns:web: [{attachments}]\n");
        host.command("apply --prune -f -").stdin_text(&file).run()
    };
    apply("{link: br0, address: 10.0.0.5/24, route: 10.7.0.0/24}").status(0);
    let ifindex = read_ifindex(&host);
    let before = host.snapshot();

    let changed = "{link: br0, address: 10.0.0.7/24, gateway: 10.0.0.1}";
    apply(&format!("{changed}, {{link: br1, address: 10.1.0.6/24}}")).stderr_has("10.1.0.6");
    before.assert_same(&host.snapshot());

    apply(changed).status(0);
    assert_eq!(list_addresses(&host), "10.0.0.7/24");
    assert_eq!(read_ifindex(&host), ifindex);
}

#[test]
fn the_containers_own_routes_outlast_a_new_prefix_length() {
    let host = Host::new();
    let web = host.add_container("web");
    attach_web(&host, "br0 10.0.0.5/24 fd00::5/64").status(0);
    web.sh("set -e; ip route add 10.7.0.0/24 via 10.0.0.1 src 10.0.0.5
        ip route add fd07::/64 via fd00::1 src fd00::5");
    let show = "ip route show 10.7.0.0/24; ip -6 route show fd07::/64";
    let routes = web.sh(show);

    attach_web(&host, "br0 10.0.0.5/23 fd00::5/60 --exact").status(0);
    assert_eq!(list_addresses(&host), "10.0.0.5/23 fd00::5/60");
    assert_eq!(web.sh(show), routes);
}

#[test]
fn a_route_of_another_link_outlasts_a_killed_change_of_its_source() {
    let host = Host::new();
    let web = host.add_container("web");
    attach_web(&host, "br0 fd00::5/64").status(0);
    web.sh("set -e; ip link add own0 up type veth peer name own1; ip link set own1 up
        ip route add fd07::/64 dev own0 src fd00::5");

    for step in 1.. {
        let change = host.command("attach netns:web br0 fd00::5/60 --exact");
        let run = change.inject_fault(&format!("kill:{step}")).run();
        host.netpipe("check --repair").status(0);
        web.try_sh("ip -6 route show fd07::/64").stdout_has("src fd00::5");
        if run.signal().is_none() {
            run.status(0);
            break;
        }
        attach_web(&host, "br0 fd00::5/64 --exact").status(0);
    }
}

#[test]
fn a_port_with_a_small_mtu_keeps_the_bridges_ipv6_sysctls() {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("bridge add br0").status(0);
    attach_web(&host, "br0 10.0.0.5/24 --mtu 1200").status(0);
    attach_web(&host, "br0 10.0.0.5/24 --exact").status(0);
    host.try_sh("cat /proc/sys/net/ipv6/conf/br0/accept_ra").stdout("0\n");
    host.get_container("web").try_sh("cat /proc/sys/net/ipv6/conf/eth1/accept_ra").stdout("0\n");
}

#[test]
fn a_port_with_a_small_mtu_keeps_the_bridges_ipv6_addresses() {
    let host = Host::new();
    let web = host.add_container("web");
    host.netpipe("bridge add br0 --address fd00::1/64").status(0);
    host.sh("ip link add br1 up type bridge && ip address add fd01::1/64 dev br1 nodad");

    for (bridge, mtu, option) in
        [("br0", 1200, ""), ("br0", 1100, "--exact"), ("br1", 1200, "--exact")]
    {
        attach_web(&host, &format!("{bridge} 10.0.0.5/24 --mtu {mtu} {option}")).status(0);
        host.netpipe("check").status(0);
        web.sh("ip link del eth1");
        host.netpipe("check --repair").status(0);

        web.try_sh("ip link show eth1").stdout_has(&format!("mtu {mtu}"));
        host.try_sh("ip -6 address").stdout_has("fd00::1/64").stdout_has("fd01::1/64");
    }
}

#[test]
fn a_changed_mtu_leaves_the_neighbours_alone() {
    for (old, option, new) in [
        (1400, "", 1500),
        (9000, "", 1500),
        (1400, "--mtu 9000", 9000),
        (1200, "", 1500),
        (1400, "--mac U:web", 1500),
    ] {
        let host = Host::new();
        host.add_container("web");
        let db = host.add_container("db");
        attach_web(&host, &format!("br0 10.0.0.5/24 --mtu {old}")).status(0);
        host.netpipe("attach netns:db br0 10.0.0.6/24").status(0);
        assert_eq!(list_mtus(&host), format!("1500 {old} 1500"), "{option}");

        attach_web(&host, &format!("br0 10.0.0.5/24 {option} --exact")).status(0);
        assert_eq!(list_mtus(&host), format!("1500 {new} 1500"), "{old} {option}");
        db.try_sh("cat /proc/sys/net/ipv6/conf/eth1/accept_ra").stdout("0\n");
        host.try_sh("cat /proc/sys/net/ipv6/conf/br0/accept_ra").stdout("0\n");
        host.netpipe("check").status(0);
    }
}

#[test]
fn a_dropped_mtu_that_equals_the_default_follows_the_bridge_again() {
    let host = Host::new();
    host.add_container("web");
    host.add_container("db");
    host.netpipe("bridge add br0").status(0);
    attach_web(&host, "br0 10.0.0.5/24 --mtu 1500").status(0);
    host.netpipe("attach netns:db br0 10.0.0.6/24").status(0);

    attach_web(&host, "br0 10.0.0.5/24 --exact").status(0);
    host.netpipe("attach netns:db br0 10.0.0.6/24 --mtu 1500 --exact").status(0);
    host.netpipe("bridge add br0 --mtu 9000 --exact").status(0);
    assert_eq!(list_mtus(&host), "9000 9000 1500");
}

#[test]
fn port_security_leaves_the_qdiscs_of_a_running_port_alone() {
    if !needs("nftables_netdev") {
        return;
    }
    let host = Host::new();
    host.add_container("web");
    let line = "br0 10.0.0.5/24 --host-ifname end0 --exact";
    let show = "tc qdisc show dev end0; tc filter show dev end0 ingress";
    attach_web(&host, line).status(0);

    let before = host.sh(show);
    attach_web(&host, &format!("{line} --port-security")).status(0);
    assert_eq!(host.sh(show), before);

    host.sh("tc qdisc add dev end0 ingress && tc filter add dev end0 ingress u32 match u32 0 0 flowid 1:1");
    let before = host.sh(show);
    attach_web(&host, &format!("{line} --no-port-security")).status(0);
    assert_eq!(host.sh(show), before);
}
