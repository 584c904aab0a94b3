//! A command returns once its links are deleted, and leaves the kernel's final wait to a child process.

use crate::support::{Host, checkout, needs};

fn trace_calls(host: &Host, strace_options: &str, command: &str) -> String {
    let log = host.directory().join("strace.log");
    let strace = format!("-f -e trace=execve,sendto,close_range {strace_options}");
    let program = checkout::netpipe_binary();
    let line = format!("{strace} -o {} {program} {command}", log.display());
    host.command_as("strace", line).run().status(0);
    std::fs::read_to_string(log).unwrap()
}

/// Counts the deletions of links that a command sends itself, and that its children send.
fn count_deletions(host: &Host, strace_options: &str, command: &str) -> (usize, usize) {
    let calls = trace_calls(host, strace_options, command);
    let main_pid = calls.split(' ').next();
    // strace cannot name the messages of a socket in another namespace.
    let is_deletion = |line: &&str| line.contains("RTM_DELLINK") || line.contains("type=0x11 ");
    let (by_command, by_children): (Vec<_>, Vec<_>) =
        calls.lines().filter(is_deletion).partition(|line| line.split(' ').next() == main_pid);
    (by_command.len(), by_children.len())
}

#[test]
fn links_are_deleted_in_a_child_process_if_one_can_start() {
    let host = Host::new();
    let web = host.add_container("web");
    host.sh("ip link add nic0 up type veth peer name nic1; ip link set nic1 up");
    host.netpipe("bridge add br0").status(0);

    let without_children = "-e inject=close_range:error=ENOSYS";
    for (options, senders) in [("", (0, 1)), (without_children, (1, 0))] {
        for link in ["br0", "macvlan:nic0"] {
            host.netpipe(format!("attach netns:web {link} 10.0.0.5/24 --no-probe")).status(0);
            assert_eq!(count_deletions(&host, options, "detach netns:web"), senders);
            web.sh("! ip link show eth1");
        }
    }
}

#[test]
fn names_addresses_and_ports_are_free_for_the_next_command() {
    if !needs("vxlan") {
        return;
    }
    let host = Host::new();
    host.add_container("web");
    host.sh("ip link add nic0 up type veth peer name nic1; ip link set nic1 up");
    host.sh("ip address add 192.0.2.1/24 dev nic0");

    for _ in 0..2 {
        for command in [
            "bridge add br0 --address 10.0.0.1/24",
            "tunnel add vxlan vx0 --remote 192.0.2.2 --vni 5 --bridge br0",
            "attach netns:web br0 10.0.0.5/24 --no-probe",
            "detach netns:web",
            "tunnel del vx0",
            "bridge del br0",
        ] {
            host.netpipe(command).status(0);
        }
        host.sh("! ip link show br0 && ! ip link show vx0");
    }
}

#[test]
fn a_prune_deletes_the_links_of_all_targets_at_once() {
    let host = Host::new();
    host.netpipe("bridge add br0").status(0);
    let mut text = String::from("version: 1\nname: shop\nattachments:\n");
    let mut containers = Vec::new();
    for number in 1..=5 {
        containers.push(host.add_container(&format!("c{number}")));
        text += &format!("  netns:c{number}: [{{link: br0, address: 10.0.0.{number}/24}}]\n");
    }
    let file = host.directory().join("shop.yaml");
    std::fs::write(&file, text).unwrap();
    host.netpipe(format!("apply -f {}", file.display())).status(0);
    host.netpipe("attach netns:c1 br0 10.0.1.1/24 --ifname kept").status(0);
    host.remove_container(containers.pop().unwrap());

    std::fs::write(&file, "version: 1\nname: shop\n").unwrap();
    let prune = format!("apply --prune -f {}", file.display());
    // The kernel may not yet have deleted the link of the removed container.
    let deletions = count_deletions(&host, "", &prune);
    assert!(matches!(deletions, (0, 1 | 2)), "{deletions:?}");

    for container in &containers {
        container.sh("! ip link show eth1");
    }
    containers[0].sh("ip link show kept");
    let listed = host.netpipe("list --json").json();
    assert_eq!(listed.as_array().unwrap().len(), 1);
}

#[test]
fn a_bridge_that_cannot_be_locked_keeps_only_its_own_attachments() {
    let host = Host::new();
    let _containers = ["c1", "c2"].map(|name| host.add_container(name));
    host.sh("ip link add br1 up type bridge && ip link add br2 up type bridge");
    let file = host.directory().join("shop.yaml");
    let apply = format!("apply --prune -f {}", file.display());
    let empty = "version: 1\nname: shop\n";
    let links = "attachments:
  netns:c1: [{link: br1, address: 10.0.1.2/24, no-probe: true}]
  netns:c2: [{link: br2, address: 10.0.2.2/24, no-probe: true}]\n";
    std::fs::write(&file, format!("{empty}{links}")).unwrap();
    host.netpipe(&apply).status(0);

    // The file is named after the first byte of the MD5 of `br1`.
    let lock = host.state_dir().join("locks/bridge-f3");
    std::fs::remove_file(&lock).unwrap();
    std::fs::create_dir(&lock).unwrap();
    std::fs::write(&file, empty).unwrap();
    assert_ne!(host.netpipe(&apply).code(), Some(0));

    std::fs::remove_dir(&lock).unwrap();
    let listed = host.netpipe("list --json").json().to_string();
    assert!(listed.contains("br1") && !listed.contains("br2"), "{listed}");
    host.netpipe(&apply).status(0);
}

#[test]
fn prune_uses_one_deletion_per_kind_and_few_writes() {
    if !needs("vxlan") {
        return;
    }
    let host = Host::new();
    host.sh("ip link add nic0 up type veth peer name nic1; ip link set nic1 up");
    host.sh("ip address add 192.0.2.1/24 dev nic0");
    let file = host.directory().join("shop.yaml");
    let apply = format!("apply --prune -f {}", file.display());
    let kept = "version: 1\nname: shop\nbridges:\n  kept: {}\n";
    std::fs::write(&file, kept).unwrap();
    host.netpipe(&apply).status(0);

    let [mut bridges, mut networks, mut links] = [const { String::new() }; 3];
    let _containers = [1, 2, 3, 4].map(|nth| {
        bridges += &format!("  br{nth}: {{}}\n");
        networks += &format!("  n{nth}: {{bridge: br{nth}, subnet: 10.0.{nth}.0/24}}\n");
        links += &format!("  netns:c{nth}: [{{link: 'net:n{nth}', address: 10.0.{nth}.2/24}}]\n");
        host.add_container(&format!("c{nth}"))
    });
    let tunnels = "tunnels:
  vx1: {kind: vxlan, remote: 192.0.2.2, vni: 1, bridge: kept, mtu: 1400}
  vx2: {kind: vxlan, remote: 192.0.2.3, vni: 2, bridge: kept, mtu: 1300}\n";
    let text = format!("{kept}{bridges}networks:\n{networks}{tunnels}attachments:\n{links}");
    std::fs::write(&file, text).unwrap();
    host.netpipe(&apply).status(0);
    host.sh("ip link set nic1 master br4");
    let staying = host.add_container("db");
    host.netpipe("attach netns:db kept 10.0.9.2/24 --no-probe").status(0);
    staying.sh("ip link show eth1 | grep -q 'mtu 1300'");

    std::fs::write(&file, kept).unwrap();
    let calls = trace_calls(&host, "-e trace=sendto,close_range,fdatasync", &apply);
    // The bridge with a foreign port is deleted in a separate request.
    assert_eq!(calls.matches("RTM_DELLINK").count(), 4);
    // One for the attachments, two for each tunnel, two for the bridges, one for the networks, and
    // one for the MTU of `db`.
    assert_eq!(calls.matches("fdatasync(").count(), 9);
    staying.sh("ip link show eth1 | grep -q 'mtu 1500'");
    assert_eq!(host.sh("ip -o link show type bridge").lines().count(), 1);
    host.sh("ip link show nic1 && ip link show kept | grep -q 'mtu 1500'");
    assert_eq!(host.netpipe("network list --json").json(), serde_json::json!([]));
}

#[test]
fn an_interrupted_prune_restores_the_mtu_that_its_tunnels_lowered() {
    if !needs("vxlan") {
        return;
    }
    let host = Host::new();
    host.sh("ip link add nic0 up type veth peer name nic1; ip link set nic1 up");
    host.sh("ip address add 192.0.2.1/24 dev nic0");
    let file = host.directory().join("shop.yaml");
    let apply = format!("apply --prune -f {}", file.display());
    let kept = "version: 1\nname: shop\nbridges: {br1: {}, br2: {}}\n";
    let tunnels = "tunnels:
  vx1: {kind: vxlan, remote: 192.0.2.2, vni: 1, bridge: br1, mtu: 1400}
  vx2: {kind: vxlan, remote: 192.0.2.3, vni: 2, bridge: br2, mtu: 1300}\n";
    std::fs::write(&file, format!("{kept}{tunnels}")).unwrap();
    host.netpipe(&apply).status(0);
    let container = host.add_container("db");
    for nth in 1..=2 {
        let link = format!("br{nth} 10.0.{nth}.2/24 --ifname eth{nth} --no-probe");
        host.netpipe(format!("attach netns:db {link}")).status(0);
    }

    std::fs::write(&file, kept).unwrap();
    let _ = host.command(apply.as_str()).inject_fault("int:1").run();
    assert_eq!(host.sh("ip link show type vxlan").trim(), "");
    for nth in 1..=2 {
        container.sh(&format!("ip link show eth{nth} | grep -q 'mtu 1500'"));
        host.sh(&format!("ip link show br{nth} | grep -q 'mtu 1500'"));
    }
}

#[test]
fn a_prune_updates_the_table_of_tunnels_once() {
    if !needs("vxlan") {
        return;
    }
    let host = Host::new();
    host.sh("ip link add nic0 up type veth peer name nic1; ip link set nic1 up");
    host.sh("ip address add 192.0.2.1/24 dev nic0");
    let file = host.directory().join("shop.yaml");
    let write_tunnels = |count: u32| {
        let mut text = String::from("version: 1\nname: shop\ntunnels:\n");
        for vni in 1..=count {
            text += &format!("  vx{vni}: {{kind: vxlan, remote: 192.0.2.2, vni: {vni}}}\n");
        }
        std::fs::write(&file, text).unwrap();
    };
    let apply = format!("apply --prune -f {}", file.display());
    write_tunnels(4);
    host.netpipe(&apply).status(0);

    write_tunnels(1);
    let calls = trace_calls(&host, "", &apply);
    assert_eq!(calls.matches("NFNL_MSG_BATCH_BEGIN").count(), 1);
    host.netpipe("check").status(0);
}

#[test]
fn a_prune_keeps_the_tunnel_that_the_host_needs() {
    if !needs("vxlan") {
        return;
    }
    let host = Host::new();
    host.sh("ip link add nic0 up type veth peer name nic1; ip link set nic1 up");
    host.sh("ip address add 192.0.2.1/24 dev nic0");
    let file = host.directory().join("shop.yaml");
    let bridges = "version: 1\nname: shop\nbridges: {br0: {address: 10.0.0.1/24}}\n";
    let tunnels = "tunnels:
  vx1: {kind: vxlan, remote: 192.0.2.2, vni: 1, bridge: br0}
  vx2: {kind: vxlan, remote: 192.0.2.2, vni: 2}\n";
    let apply = format!("apply --prune -f {}", file.display());
    std::fs::write(&file, [bridges, tunnels].concat()).unwrap();
    host.netpipe(&apply).status(0);
    host.sh("ip route add default via 10.0.0.254");

    std::fs::write(&file, bridges).unwrap();
    assert_ne!(host.netpipe(&apply).code(), Some(0));
    host.sh("ip link show vx1 && ! ip link show vx2");
}
