//! VLANs from `vlan add` and `vlan del` are restored by a repair, and foreign ones stay.

use std::fs;

use crate::support::wan::Wan;
use crate::support::{Host, RunOutput, needs};

const NIC: &str = "ip link add eth1 type veth peer name switch1";

fn vlans(host: &Host, port: &str) -> String {
    host.sh(&format!("bridge vlan show dev {port} | tail -n +2 | xargs | cut -s -d ' ' -f 2-"))
        .trim()
        .to_owned()
}

fn with_file(host: &Host, command: &str, file: &str) -> RunOutput {
    let path = host.directory().join("site.yaml");
    fs::write(&path, file).unwrap();
    host.netpipe(format!("{command} -f {}", path.display())).status(0)
}

#[test]
fn vlans_come_back_after_a_reboot_and_from_a_topology() {
    if !needs("vlan_filtering") || !needs("gretap") {
        return;
    }
    for port in ["bridge add br0 --port eth1", "bridge port add br0 eth1"] {
        let wan = Wan::new(2, 1500);
        let [host, other] = [0, 1].map(|nth| &wan.hosts[nth].host);
        host.sh(NIC);
        for command in [
            "tunnel add gretap wan --remote 192.0.3.2 --bridge br0",
            port,
            "vlan add br0 eth1 10,20",
            "vlan add br0 eth1 5 --pvid --untagged",
            "vlan del br0 eth1 1,20",
            "vlan add br0 br0 10",
            "vlan add br0 wan 10 --untagged",
        ] {
            host.netpipe(command).status(0);
        }
        let has_them = |host: &Host| {
            assert_eq!(vlans(host, "eth1"), "5 PVID Egress Untagged 10");
            assert_eq!(vlans(host, "br0"), "1 PVID Egress Untagged 10");
            assert_eq!(vlans(host, "wan"), "1 PVID Egress Untagged 10 Egress Untagged");
            host.sh("ip -d link show br0 | grep 'vlan_filtering 1'");
            host.netpipe("check").status(0);
        };
        host.sh("bridge vlan del dev eth1 vid 10");
        host.netpipe("check").status(1).stdout_has("the VLANs of port `eth1`");
        host.sh("ip link del br0 && ip link del wan");
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
        host.rewrite_store_values(|text| text.replace(boot.trim(), "earlier"));
        host.netpipe("check --host --repair").status(0);
        has_them(host);

        host.sh("ip link show eth1 | grep -w UP");
        let file = host.netpipe("export").status(0).out;
        other.sh(NIC);
        with_file(other, "plan", &file).stdout_has("bridge vlan add dev eth1 vid 10");
        with_file(other, "apply", &file);
        has_them(other);
        with_file(other, "apply", &file).stdout_has("0 added, 0 changed");
    }
}

#[test]
fn vlans_without_a_record_are_never_removed() {
    if !needs("vlan_filtering") || !needs("gretap") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.sh(&format!(
        "{NIC} && ip link add lan0 type bridge vlan_filtering 1 && ip link set eth1 master lan0 && \
         bridge vlan add dev eth1 vid 30"
    ));
    let file = "version: 1\nname: site\ntunnels: {wan: {kind: gretap, remote: 192.0.2.2, bridge: lan0, trunk: 10}}\n";
    with_file(
        host,
        "apply",
        &format!("{file}vlans: {{eth1: {{bridge: lan0, tagged: 10, no-default: true}}}}"),
    );
    host.sh("bridge vlan add dev wan vid 30");
    host.netpipe("check").status(0);
    // Another TTL makes the repair create the tunnel anew.
    host.sh("bridge vlan del dev eth1 vid 10 && ip link set wan type gretap ttl 9");
    host.netpipe("check --repair").status(0);
    assert_eq!([vlans(host, "eth1"), vlans(host, "wan")], ["10 30"; 2]);
    with_file(host, "apply --prune", file).stdout_has("1 removed");
    assert_eq!(vlans(host, "eth1"), "1 PVID Egress Untagged 30");
    for keys in ["[192.0.2.2, 192.0.3.2]", "192.0.3.2", "192.0.3.2, ttl: 9"] {
        with_file(host, "apply --prune", &file.replace("192.0.2.2", keys)).stdout_has("1 changed");
        assert_eq!(vlans(host, "wan"), "10 30");
    }
    host.netpipe("vlan del lan0 wan 30").stdout_has("removed");
    assert_eq!(vlans(host, "wan"), "10");
}

#[test]
fn toggling_filtering_does_not_bring_up_a_foreign_bridge() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    let _web = host.add_container("web");
    host.sh("ip link add br0 type bridge");
    for (command, filtering) in
        [("attach netns:web br0 none --vlan 10 --vlan-filtering", 1), ("detach netns:web", 0)]
    {
        host.netpipe(command).status(0);
        let link = host.sh("ip -d link show br0");
        assert!(link.contains(&format!("vlan_filtering {filtering}")), "{link}");
        assert!(!link.contains(",UP"), "{link}");
    }
}

#[test]
fn vlan_record_is_deleted_with_its_port() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    host.netpipe("bridge add br0").status(0);
    let before = host.dump_store();
    for (first, command) in
        [("ip link del eth1", "vlan del br0 eth1 10"), ("true", "bridge port del br0 eth1")]
    {
        host.sh(&format!("{NIC} && ip link set eth1 master br0"));
        host.netpipe("vlan add br0 eth1 10").status(0);
        assert_ne!(host.dump_store(), before);
        host.sh(first);
        host.netpipe(command).status(0);
        assert_eq!(host.dump_store(), before);
    }
}

#[test]
fn a_topology_gives_ports_their_vlans_before_they_can_close_a_loop() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    host.sh(&format!("{NIC} && ip link set eth1 up && ip link set switch1 up"));
    host.netpipe("bridge add br0 --port eth1 --port switch1").status(3).stderr_has("loop");
    with_file(
        &host,
        "apply",
        "version: 1\nbridges: {br0: {port: [eth1, switch1]}}\n\
         vlans: {eth1: {bridge: br0, tagged: 10, no-default: true}}",
    );
    assert_eq!(vlans(&host, "eth1"), "10");
    for id in [5, 6] {
        with_file(
            &host,
            "apply",
            &format!("version: 1\nvlans: {{eth1: {{bridge: br0, untagged: {id}, pvid: {id}}}}}"),
        );
    }
    assert_eq!(vlans(&host, "eth1"), "6 PVID Egress Untagged 10");
}

#[test]
fn a_new_pvid_takes_the_port_out_of_the_old_one() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    host.sh(NIC);
    host.netpipe("bridge add br0 --vlan-filtering --port eth1").status(0);
    let file = "version: 1\nname: site\n";
    let with_pvid = format!("{file}vlans: {{eth1: {{bridge: br0, untagged: 4, pvid: 4}}}}");
    with_file(&host, "apply", &with_pvid);
    assert_eq!(vlans(&host, "eth1"), "4 PVID Egress Untagged");
    with_file(&host, "apply --prune", file);
    assert_eq!(vlans(&host, "eth1"), "1 PVID Egress Untagged");

    for id in [5, 6] {
        host.netpipe(format!("vlan add br0 eth1 {id} --pvid --untagged")).status(0).stderr("");
        host.netpipe("check --repair").status(0);
        assert_eq!(vlans(&host, "eth1"), format!("{id} PVID Egress Untagged"));
    }

    host.netpipe("vlan del br0 eth1 6").status(0);
    host.sh("bridge vlan add dev eth1 vid 30 pvid untagged");
    let before = host.snapshot();
    let (add, remedy) = ("vlan add br0 eth1 7 --pvid --untagged", "vlan del br0 eth1 30 --pvid");
    host.netpipe(add).status(3).stderr_has(remedy);
    before.assert_same(&host.snapshot());
    host.netpipe(remedy).status(0);
    host.netpipe(add).status(0);
    assert_eq!(vlans(&host, "eth1"), "7 PVID Egress Untagged");
}

#[test]
fn suggested_commands_record_vlans_that_no_other_port_inherits() {
    if !needs("vlan_filtering") || !needs("gretap") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.sh(NIC);
    host.netpipe("bridge add br0 --vlan-filtering --port eth1").status(0);
    host.sh("bridge vlan add dev eth1 vid 5 pvid untagged && bridge vlan del dev eth1 vid 1");
    host.sh("ip link set br0 type bridge vlan_filtering 0");
    host.netpipe("check --repair").status(0);
    host.netpipe("export").stderr_has("left out: VLANs of `eth1`");
    let advice = "vlan add br0 eth1 5 --untagged";
    host.netpipe("doctor").stdout_has(advice);
    host.netpipe(advice).status(0);
    host.sh("ip link del br0");
    host.netpipe("check --repair").status(0);
    assert_eq!(vlans(host, "eth1"), "5 PVID Egress Untagged");
    host.sh("ip link del eth1");
    host.netpipe("tunnel add gretap eth1 --remote 192.0.2.2 --bridge br0 --trunk 20").status(0);
    host.netpipe("check --repair").status(0);
    assert_eq!(vlans(host, "eth1"), "20");
}

#[test]
fn vlans_of_an_automatic_bridge_are_deleted_with_it() {
    if !needs("vlan_filtering") || !needs("nftables") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    let _web = host.add_container("web");
    for (add, remove) in [
        ("tunnel add vxlan vx --remote 192.0.2.2 --vni 7 --bridge br1", "tunnel del vx"),
        ("attach netns:web br1 10.0.0.1/24 --vlan 10", "detach netns:web"),
        (
            "network add lan --tenant acme --bridge br1 --vlan 20 --subnet 10.2.0.0/24",
            "network del lan",
        ),
    ] {
        for command in [add, "vlan add br1 br1 10", remove, add, "check --repair"] {
            host.netpipe(command).status(0);
        }
        assert!(!vlans(host, "br1").contains("10"), "{remove}");
        host.netpipe(remove).status(0);
    }
}
