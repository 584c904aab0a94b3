//! Attaching to a bridge: what the kernel and the records have afterwards.

use serde_json::json;

use crate::support::{ChildGuard, Host};

#[test]
fn attach_creates_a_missing_bridge_and_connects_the_container() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 fd00::5/64")
        .status(0)
        .stdout("attached: netns:blue eth1 in br0 with 10.0.0.5/24,fd00::5/64\n")
        .stderr("");
    let inside = blue.sh("ip -br address show dev eth1");
    assert!(inside.contains("10.0.0.5/24"), "{inside}");
    assert!(inside.contains("fd00::5/64"), "{inside}");
    let port = host.sh("ip -d link show master br0");
    assert!(port.contains("state UP"), "{port}");
    let store = std::fs::read_link(host.state_dir().join("id")).unwrap();
    let store = store.display();
    let mark = format!("alias netpipe:{store}/h1/netns:blue/eth1");
    assert!(port.contains(&mark), "{port}");
    let bridge = host.sh("ip -d link show br0");
    let mark = format!("alias netpipe:bridge:auto:{store}");
    assert!(bridge.contains(&mark), "{bridge}");
}

#[test]
fn debug_log_shows_steps_and_can_be_filtered_by_crate() {
    let host = Host::new();
    let _blue = host.add_container("blue");
    let log = |options: &str, filter: Option<&str>| {
        let call = host.command(format!("{options} attach netns:blue br0 10.0.0.5/24"));
        let stderr = call.envs(filter.map(|it| ("NETPIPE_LOG", it))).run().status(0).err;
        host.netpipe("detach netns:blue").status(0);
        stderr
    };
    let steps = log("-v", None);
    assert!(steps.starts_with("DEBUG netpipe_exec::"), "{steps}");
    assert!(steps.contains("10.0.0.5/24"), "{steps}");
    let filtered = log("", Some("netpipe_exec=debug"));
    assert_eq!(filtered.lines().count(), steps.lines().count());
    assert_eq!(log("", Some("netpipe_agent=debug")), "");
}

#[test]
fn two_containers_reach_each_other() {
    let host = Host::new();
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    host.netpipe("attach netns:blue br0 10.0.0.5/24 fd00::5/64").status(0);
    host.netpipe("attach netns:red br0 10.0.0.6/24 fd00::6/64").status(0);
    for (from, to) in
        [(&blue, "10.0.0.6"), (&blue, "fd00::6"), (&red, "10.0.0.5"), (&red, "fd00::5")]
    {
        assert!(from.eventually_reaches(to), "{to} does not respond");
    }
}

#[test]
fn the_bridge_keeps_its_mac_when_ports_come_and_go() {
    let host = Host::new();
    let _all = [host.add_container("blue"), host.add_container("red")];
    let mac = || host.sh("ip -br link show br0 | tr -s ' ' | cut -d' ' -f3");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let first = mac();
    host.netpipe("attach netns:red br0 10.0.0.6/24 --mac 02:00:00:00:00:01").status(0);
    assert_eq!(mac(), first);
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(mac(), first);
}

#[test]
fn a_namespace_can_be_attached_by_name_path_or_pid() {
    for prefix in ["netns:blue", "path", "pid"] {
        let host = Host::new();
        let blue = host.add_container("blue");
        let sleeper = sleep_in(&blue);
        let target = match prefix {
            "path" => blue.netns_path(),
            "pid" => format!("pid:{}", sleeper.0.id()),
            name => name.to_owned(),
        };
        host.netpipe(format!("attach {target} br0 10.0.0.5/24"))
            .status(0)
            .stdout(&format!("attached: {target} eth1 in br0 with 10.0.0.5/24\n"));
        blue.sh("ip link show eth1");
        host.netpipe(format!("detach {target}")).status(0);
        blue.try_sh("ip link show eth1").status(1);
    }
}

/// Starts a process in a container, which is killed on drop.
fn sleep_in(container: &crate::support::Container) -> ChildGuard {
    ChildGuard(crate::support::TestCommand::new(container.namespaces(), "sleep", "60").spawn())
}

#[test]
fn further_interfaces_get_the_next_free_name() {
    let host = Host::new();
    let blue = host.add_container("blue");
    blue.sh("ip link add eth2 type veth peer name x");
    for (ip, name) in [("10.0.0.5", "eth1"), ("10.0.1.5", "eth3")] {
        host.netpipe(format!("attach netns:blue br0 {ip}/24 --json"))
            .status(0)
            .stdout_has(&format!("\"ifname\": \"{name}\""));
    }
}

#[test]
fn json_has_stable_fields() {
    let host = Host::new();
    host.add_container("blue");
    let mut report = host
        .netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1 --mac U:hello --json")
        .status(0)
        .stderr("")
        .json();
    let end = report["host_ifname"].take();
    assert!(end.as_str().unwrap().starts_with("np"), "{end}");
    let expected = json!({
        "change": "attached", "host": "h1", "target": "netns:blue", "ifname": "eth1",
        "kind": "bridge", "link": "br0", "host_ifname": null, "mac": "02:b1:94:6a:c9:24",
        "mtu": 1500, "network": "br0", "addresses": ["10.0.0.5/24"], "gateways": ["10.0.0.1"],
        "routes": [], "state": "active", "container": null, "warnings": [],
        "asks": [], "leases": [],
        // Fields that only some kinds of link have.
        "vlan": null, "svlan": null, "parent": null, "mode": null, "source_macs": [],
        "host_shim": null,
    });
    assert_eq!(report, expected);
}

#[test]
fn list_and_show_report_attachments() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("list")
        .status(0)
        .stdout("TARGET  IFNAME  LINK  ADDRESSES  NETWORK  STATE  KERNEL\n");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let words = |text: &str| -> Vec<Vec<String>> {
        let line = |line: &str| line.split_whitespace().map(str::to_owned).collect();
        text.lines().map(line).collect()
    };
    let row = |kernel| format!("netns:blue eth1 br0 10.0.0.5/24 br0 active {kernel}");
    let table = words(&host.netpipe("list netns:blue").status(0).out);
    assert_eq!(table[1], words(&row("up"))[0]);
    let end = host.netpipe("list --json").json()[0]["host_ifname"].clone();
    host.sh(&format!("ip link set {end} down"));
    let table = words(&host.netpipe("list").status(0).out);
    assert_eq!(table[1], words(&row("down"))[0]);
    host.sh(&format!("ip link del {end}"));
    let table = words(&host.netpipe("list").status(0).out);
    assert_eq!(table[1], words(&row("missing"))[0]);
    host.netpipe("show netns:blue")
        .status(0)
        .stdout_has("netns:blue eth1\n")
        .stdout_has("addresses   10.0.0.5/24\n")
        .stdout_has("drift");
}

#[test]
fn a_symlinked_namespace_path_is_the_same_target() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let way = host.directory().join("way");
    std::os::unix::fs::symlink("/run", &way).unwrap();
    let path = format!("{}/netns/blue", way.display());
    host.netpipe(format!("attach {path} br0 10.0.0.5/24"))
        .status(0)
        .stdout_has("attached: netns:blue eth1");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 -i eth1")
        .status(0)
        .stdout_has("unchanged: netns:blue eth1");
    // Detaching by path also works after the namespace is gone.
    host.remove_container(blue);
    host.netpipe(format!("detach {path}")).status(0).stdout_has("detached: netns:blue eth1");
    assert_eq!(host.dump_store(), []);
}
