//! A first `apply` batches the work for its objects, and still detects their conflicts.

use std::fmt::Write as _;
use std::fs;

use crate::checkout::netpipe_binary;
use crate::support::{Host, needs};

fn wired() -> Host {
    let host = Host::new();
    host.sh("ip link add eth0 up type veth peer name far && ip link set far up && \
         ip address add 192.168.7.2/24 dev eth0");
    host
}

/// Writes a topology, and returns the command that applies it.
fn write_topology(host: &Host, sections: &str) -> String {
    let path = host.directory().join("site.yaml");
    fs::write(&path, format!("version: 1\nname: site\n{sections}")).unwrap();
    format!("apply -f {}", path.display())
}

/// Returns `count` lines, in which `#` is their number.
fn numbered(count: usize, line: &str) -> String {
    (1..=count).fold(String::new(), |mut lines, nth| {
        writeln!(lines, "  {}", line.replace('#', &nth.to_string())).unwrap();
        lines
    })
}

fn trace(host: &Host, calls: &str, command: &str) -> String {
    let log = host.directory().join("calls");
    let (output, program) = (log.display(), netpipe_binary());
    let options = format!("-fqq --seccomp-bpf -e verbose=none -e trace={calls} -o {output}");
    let traced = host.command_as("strace", format!("{options} {program} {command}"));
    traced.run().status(0);
    fs::read_to_string(&log).unwrap()
}

fn count_received_bytes(host: &Host, command: &str) -> usize {
    let calls = trace(host, "recvfrom", command);
    let results = calls.lines().filter_map(|line| line.rsplit(' ').next());
    results.filter_map(|size| size.parse::<usize>().ok()).sum()
}

fn assert_linear(measure: impl Fn(usize) -> usize) {
    let (few, many) = (measure(4), measure(24));
    assert!(few > 0 && many <= 7 * few, "{few} bytes, then {many}");
}

fn mtu_of(host: &Host, link: &str) -> String {
    let line = format!("ip -o link show {link} | cut -d ' ' -f 5");
    host.sh(&line).trim().to_owned()
}

const VXLAN: &str = "kind: vxlan, remote: 192.168.7.9";

#[test]
fn netlink_reads_grow_linearly_with_the_number_of_tunnels() {
    assert_linear(|count| {
        let host = wired();
        let tunnels = numbered(count, &format!("vx#: {{{VXLAN}, vni: #, bridge: br#}}"));
        let apply = write_topology(&host, &format!("tunnels:\n{tunnels}"));
        let bytes = count_received_bytes(&host, &apply);

        let links = host.sh("ip -o link show up type vxlan | grep -c master");
        assert_eq!(links.trim(), count.to_string());
        host.netpipe("check").status(0);
        bytes
    });
}

#[test]
fn metrics_read_all_counters_once_for_silent_tunnels() {
    let host = wired();
    let tunnels = numbered(3, &format!("vx#: {{{VXLAN}, vni: #, bridge: br#}}"));
    host.netpipe(write_topology(&host, &format!("tunnels:\n{tunnels}"))).status(0);
    let calls = trace(&host, "openat", "metrics");
    assert_eq!(calls.matches("thread-self/net/dev").count(), 1);
}

#[test]
fn a_tunnel_is_planned_after_the_one_that_carries_it() {
    let host = wired();
    host.sh("ip route add default via 192.168.7.9");
    let sections = format!(
        "bridges: {{br0: {{address: 10.2.0.1/24}}}}\ntunnels:\n  \
         a: {{{VXLAN}, vni: 1, address: 10.1.0.1/24}}\n  \
         b: {{kind: vxlan, remote: 10.1.0.2, vni: 2, bridge: br0}}\n  \
         c: {{kind: vxlan, remote: 10.2.0.2, vni: 3}}\n"
    );
    host.netpipe(write_topology(&host, &sections)).status(0);
    let mtus = ["a", "b", "c"].map(|name| mtu_of(&host, &format!("dev {name}")));
    assert_eq!(mtus, ["1450", "1400", "1350"]);
}

#[test]
fn a_refused_tunnel_does_not_block_the_others_in_its_file() {
    let host = wired();
    host.sh("ip link add other type vxlan id 3 dstport 4789");
    let tunnels = numbered(5, &format!("vx#: {{{VXLAN}, vni: #, bridge: br#}}"));
    let run = host.netpipe(write_topology(&host, &format!("tunnels:\n{tunnels}")));
    assert_ne!(run.code(), Some(0));
    run.stderr_has("already in use by the link `other`");

    let links = host.sh("ip -br link show up type vxlan | cut -d ' ' -f 1 | xargs");
    assert_eq!(links.trim(), "vx1 vx2 vx4 vx5");
    host.netpipe("check").status(0);
}

#[test]
fn tunnels_that_are_added_together_survive_a_fault() {
    let host = wired();
    let tunnels = numbered(3, &format!("vx#: {{{VXLAN}, vni: #, bridge: br#}}"));
    let tunnels = format!("tunnels:\n{tunnels}");
    let prune = || {
        let apply = write_topology(&host, "");
        host.netpipe(format!("{apply} --prune")).status(0);
    };
    host.netpipe(write_topology(&host, &tunnels)).status(0);
    prune();
    let before = host.snapshot();

    // The first three points are the reservations.
    for fault in ["fail:2", "fail:6", "int:1", "int:15", "kill:2", "kill:15"] {
        let apply = write_topology(&host, &tunnels);
        let run = host.command(apply.as_str()).inject_fault(fault).run();
        assert_ne!(run.code(), Some(0), "{fault}");
        if !fault.starts_with("kill") {
            host.netpipe("check").status(0);
        }

        host.netpipe(apply).status(0);
        host.netpipe("check").status(0);
        prune();
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn container_mtu_follows_a_tunnel_finished_before_a_signal() {
    let host = wired();
    let container = host.add_container("c1");
    host.netpipe("attach netns:c1 br1 10.0.0.2/24 --no-probe").status(0);
    let tunnels = numbered(2, &format!("vx#: {{{VXLAN}, vni: #, bridge: br#}}"));
    let apply = write_topology(&host, &format!("tunnels:\n{tunnels}"));

    let list_tunnels = || host.sh("ip -br link show type vxlan | cut -d ' ' -f 1 | xargs");
    for point in 3..30 {
        let fault = format!("int:{point}");
        let run = host.command(apply.as_str()).inject_fault(fault.as_str()).run();
        assert_ne!(run.code(), Some(0), "{fault}");
        if !list_tunnels().trim().is_empty() {
            break;
        }
    }
    assert_eq!(list_tunnels().trim(), "vx1");
    container.sh("ip link show eth1 | grep -q 'mtu 1450'");
}

fn host_with_ports(count: usize) -> Host {
    let host = Host::new();
    let ports = numbered(count, "ip link add p# master br0 type veth peer name q#");
    host.sh(&format!("ip link add br0 up type bridge vlan_filtering 1\n{ports}"));
    host
}

fn list_vlans(host: &Host) -> String {
    host.sh("bridge vlan show | tail -n +2 | xargs").replace(" PVID Egress Untagged", "u")
}

const PORT_VLANS: &str = "p#: {bridge: br0, tagged: 10#, no-default: true}";

#[test]
fn netlink_reads_for_vlans_grow_linearly_with_the_number_of_ports() {
    if !needs("vlan_filtering") {
        return;
    }
    assert_linear(|count| {
        let host = host_with_ports(count);
        let before = list_vlans(&host);
        let apply = write_topology(&host, &format!("vlans:\n{}", numbered(count, PORT_VLANS)));
        let bytes = count_received_bytes(&host, &apply);
        assert!(list_vlans(&host).starts_with("br0 1u p1 101 p2 102 p3 103 p4 104"));
        let plan = apply.replacen("apply", "plan --exit-code", 1);
        host.netpipe(plan.as_str()).status(0);

        host.sh("bridge vlan del dev p2 vid 102");
        host.netpipe(plan).stdout_has("dev p2 vid 102");
        let prune = format!("{} --prune", write_topology(&host, ""));
        let bytes = bytes + count_received_bytes(&host, &prune);
        assert_eq!(list_vlans(&host), before);
        bytes
    });
}

#[test]
fn vlans_that_a_killed_apply_has_recorded_are_probed_for_a_loop() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    host.sh("ip link add br0 up type bridge vlan_filtering 1 vlan_default_pvid 0 && \
         ip link add p1 up master br0 type veth peer name p2 && ip link set p2 up master br0");
    let before = list_vlans(&host);
    let vlans = numbered(2, "p#: {bridge: br0, tagged: 10}");
    let apply = write_topology(&host, &format!("vlans:\n{vlans}"));
    let killed = host.command(apply.as_str()).inject_fault("kill:1").run();
    assert_ne!(killed.code(), Some(0));

    host.netpipe(apply).stderr_has("would close a loop");
    assert_eq!(list_vlans(&host), before);
}

#[test]
fn tunnels_and_containers_of_one_bridge_get_only_their_vlans() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = wired();
    let _containers = ["c1", "c2", "c3"].map(|name| host.add_container(name));
    let tunnels = numbered(3, &format!("vx#: {{{VXLAN}, vni: #, bridge: br0, vlan: 1#}}"));
    let links = numbered(3, "netns:c#: [{link: br0, vlan: 1#, address: 10.0.#.2/24}]");
    let sections = format!("bridges: {{br0: {{}}}}\ntunnels:\n{tunnels}attachments:\n{links}");
    host.netpipe(write_topology(&host, &sections)).status(0);

    let vlans = list_vlans(&host);
    let ids = Vec::from_iter(vlans.split_whitespace().skip(1).step_by(2));
    assert_eq!(ids, ["1u", "11u", "12u", "13u", "11u", "12u", "13u"]);
    host.netpipe("check").status(0);
}
