//! An address has one owner on its segment: a container, a bridge, a port, a tunnel or a gateway.

use serde_json::json;

use crate::support::fixtures::create_lan;
use crate::support::poll::until;
use crate::support::{Host, RunOutput};

fn apply(host: &Host, options: &str, body: &str) -> RunOutput {
    let file = host.directory().join("topology.yaml");
    std::fs::write(&file, format!("{{version: 1, name: t, {body}}}")).unwrap();
    host.netpipe(format!("{options} -f {}", file.display()))
}

fn addresses(host: &Host, link: &str) -> String {
    let shown = host.sh(&format!("ip -o -4 address show {link} | awk '{{print $4}}'"));
    shown.trim().to_owned()
}

/// Deletes the keys that contain `part`, and the migration's marker, as in a store of an earlier
/// release.
fn without(host: &Host, part: &str) {
    for (key, _) in host.dump_store() {
        if key.contains(part) {
            host.netpipe(["kv", "del", key.as_str()]).status(0);
        }
    }
    let _ = std::fs::remove_file(host.state_dir().join("owners"));
}

#[test]
fn only_a_repair_or_an_old_marker_repeats_the_migration() {
    let host = Host::new();
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    let entry = "/netpipe/v1/addresses/br0@/10.0.0.1/h1/br0";
    let adds_entry = |command: &str| {
        host.netpipe(command).status(0);
        host.dump_store().iter().any(|(key, _)| key == entry)
    };

    host.netpipe(["kv", "del", entry]).status(0);
    assert!(!adds_entry("bridge add br1"));
    assert!(adds_entry("check --repair"));

    // This is the marker that 0.6.0 writes.
    host.netpipe(["kv", "del", entry]).status(0);
    host.sh(&format!("ln -sfn h1 {}/owners", host.state_dir().display()));
    assert!(adds_entry("bridge del br1"));
}

#[test]
fn no_command_gives_a_bridge_the_address_of_a_container() {
    let host = Host::new();
    let web = host.add_container("web");
    host.netpipe("attach netns:web br0 10.0.0.1/24 fd00::1/64").status(0);
    host.netpipe("attach netns:web br0 10.0.1.1/24 -i eth2 --no-register").status(0);
    let before = host.snapshot();
    for (line, holder) in [
        ("bridge add br0 --address 10.0.0.1/24", "`netns:web`"),
        ("bridge add br0 --address 10.0.0.1/16 --dry-run", "`netns:web`"),
        ("bridge add br0 --address 10.5.0.1/24,fd00::1/64", "`netns:web`"),
        ("bridge add br0 --address 10.0.1.1/24", "`eth2`"),
        ("network add lab --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.1", "`netns:web`"),
    ] {
        host.netpipe(line).status(3).stderr_has(holder);
    }
    for verb in ["plan", "apply", "apply --prune"] {
        let refused = apply(&host, verb, "bridges: {br0: {address: 10.0.0.1/24}}");
        assert_ne!(refused.code(), Some(0));
        refused.stderr_has("`eth1` of `netns:web` has the address 10.0.0.1");
    }
    before.assert_same(&host.snapshot());
    host.netpipe("bridge add br1 --address 10.0.0.1/24").status(0);

    // A removed container's address is free, and the bridge keeps it if the container returns.
    host.remove_container(web);
    host.netpipe("bridge add br0 --address 10.0.0.1/24")
        .status(0)
        .stdout_has("changed: bridge br0\n")
        .stdout_has("address add 10.0.0.1/24");
    host.netpipe("bridge add br0 --address 10.0.0.1/24").stdout("there already: bridge br0\n");
    let web = host.add_container("web");
    // The kernel deletes the old namespace in the background, and its link has no record meanwhile.
    until("the old link stays", || !host.sh("ip -o link").contains("netns:web/eth1"));
    // The record of `eth1` was removed with its address, so only `eth2` is repaired.
    host.netpipe("check --repair").status(0).stdout_lacks("eth1").stdout_has("eth2: repaired");
    assert!(!web.sh("ip -o address").contains("10.0.0.1/"));
}

#[test]
fn a_recorded_host_address_is_refused_even_if_the_kernel_lacks_it() {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/24").status(0);
    host.sh("ip address del 10.0.0.1/24 dev br0");
    let before = host.snapshot();
    for line in [
        "attach netns:web br0 10.0.0.1/24",
        "attach netns:web br0 10.0.0.1/24 --no-probe --reserved",
        "attach netns:web br0 10.0.0.1/24 --network other",
        "ip release lab 10.0.0.1",
    ] {
        host.netpipe(line).status(3).stderr_has("belongs to bridge `br0` of host `h1`");
    }
    before.assert_same(&host.snapshot());
    host.netpipe("attach netns:web net:lab auto").stdout_has("with 10.0.0.2/24");
    let listed = host.netpipe("ip list lab --json").status(0).json();
    let holder = json!({ "host": "h1", "kind": "bridge", "name": "br0", "link": "br0" });
    assert_eq!(
        listed[0],
        json!({
            "network": "lab", "address": "10.0.0.1", "owner": null, "reserved": false,
            "note": null, "holder": holder,
        })
    );
    host.netpipe("network show lab").stdout_has("h1/bridge:br0");
    for line in ["detach netns:web", "network del lab", "bridge del br0"] {
        host.netpipe(line).status(0);
    }
    assert_eq!(host.dump_store(), []);
}

/// Scripts reserve a bridge's address so that no container gets it, before or after the bridge has it.
#[test]
fn a_link_of_the_host_may_have_a_reserved_address() {
    let host = Host::new();
    host.add_container("web");
    host.sh(
        "ip link add eth0 up type veth peer name far && ip address add 192.168.7.2/24 dev eth0",
    );
    for line in [
        "network add lab --bridge br0 --subnet 10.0.0.0/24",
        "ip reserve lab 10.0.0.1 --note host",
        "bridge add br0 --address 10.0.0.1/24 --dry-run",
        "bridge add br0 --address 10.0.0.1/24",
        "network add lan --bridge br1 --subnet 10.1.0.0/24",
        "bridge add br1 --address 10.1.0.1/24",
        "ip reserve lan 10.1.0.1",
        "ip reserve vx0 10.9.0.1",
        "tunnel add vxlan vx0 --remote 192.168.7.9 --vni 7 --address 10.9.0.1/24,10.9.0.2/24",
        "ip reserve vx0 10.9.0.2",
        "ip reserve br2 10.2.0.1",
    ] {
        host.netpipe(line).status(0);
    }
    apply(&host, "apply", "bridges: {br2: {address: 10.2.0.1/24}}").status(0);
    host.netpipe("check").status(0);

    // The reservation does not let a container take the bridge's address, and each can be removed
    // alone.
    for link in ["br0", "net:lab"] {
        host.netpipe(format!("attach netns:web {link} 10.0.0.1/24 --reserved --no-probe"))
            .status(3)
            .stderr_has("belongs to bridge `br0`");
    }
    host.netpipe("ip release lan 10.1.0.1").status(0);
    host.netpipe("ip list lan").stdout_has("h1/bridge:br1");
    host.netpipe("tunnel del vx0").status(0);
    host.netpipe("ip list vx0").stdout_has("10.9.0.2");
}

#[test]
fn attaching_with_the_gateway_address_needs_reserved() {
    let host = Host::new();
    host.add_container("router");
    let add = "network add lab --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.1";
    host.netpipe(add).status(0);
    for more in ["", "--network br0"] {
        host.netpipe(format!("attach netns:router br0 10.0.0.1/24 {more}"))
            .status(3)
            .stderr_has("10.0.0.1 is the gateway of network `lab`")
            .stderr_has("--reserved");
    }
    host.netpipe("attach netns:router br0 10.0.0.1/24 --reserved").status(0);
    host.netpipe(add.replace("lab", "lab2")).status(0);
    host.netpipe("check").status(0);
}

#[test]
fn ports_and_tunnels_own_their_addresses() {
    let host = Host::new();
    create_lan(&host);
    host.add_container("web");
    // The address is probed on the LAN through the port that is about to join.
    host.sh("ip link add eth1 up type veth peer name second netns switch && ip -n switch link set second master sw0 up");
    let before = host.snapshot();
    host.netpipe("bridge add br1 --port eth1 --address 192.168.7.9/24")
        .status(3)
        .stderr_has("192.168.7.9 is in use");
    before.assert_same(&host.snapshot());
    host.netpipe("attach netns:web br0 192.168.7.3/24").status(0);
    host.netpipe("bridge add br0").status(0);
    host.netpipe("bridge port add br0 eth0 --take-address")
        .status(3)
        .stderr_has("`netns:web` has the address 192.168.7.3");
    host.netpipe("detach netns:web").status(0);
    host.netpipe("bridge port add br0 eth0 --take-address").status(0);
    host.netpipe("tunnel add vxlan vx0 --remote 192.168.7.9 --vni 7 --address 10.9.0.1/24")
        .status(0);
    host.netpipe("ip list").stdout_has("h1/port:eth0").stdout_has("h1/tunnel:vx0");
    host.netpipe("ip release vx0 10.9.0.1").status(3);
    host.netpipe("tunnel del vx0").status(0);
    host.netpipe("bridge port del br0 eth0").status(0);
    host.netpipe("ip list --json").stdout_lacks("address");
}

#[test]
fn a_file_moves_addresses_between_a_bridge_and_a_container() {
    let host = Host::new();
    let web = host.add_container("web");
    let file = |bridge: u8, web: u8| {
        format!(
            "bridges: {{br0: {{address: 10.0.0.{bridge}/24}}}}, \
             attachments: {{\"netns:web\": [{{link: br0, address: 10.0.0.{web}/24}}]}}"
        )
    };
    for (bridge, own) in [(1, 5), (2, 5), (5, 2)] {
        apply(&host, "apply --prune", &file(bridge, own)).status(0);
        assert_eq!(addresses(&host, "br0"), format!("10.0.0.{bridge}/24"));
        assert!(web.sh("ip -o address").contains(&format!("10.0.0.{own}/24")));
        let listed = host.netpipe("ip list --json").json();
        assert_eq!(listed.as_array().unwrap().len(), 2, "{listed}");
    }
    host.netpipe("check").status(0);
}

#[test]
fn a_conflict_from_an_earlier_release_is_reported_and_cuts_nobody_off() {
    let host = Host::new();
    let web = host.add_container("web");
    host.add_container("db");
    host.netpipe("bridge add br0 --address 10.0.0.1/24,10.0.1.1/24").status(0);
    host.sh("ip address flush dev br0");
    let store = host.dump_store();
    without(&host, "/bridges/");
    // Stale entries of a bridge that an earlier release removed do not block the address.
    host.netpipe("attach netns:web br0 10.0.0.1/24").status(0);
    host.netpipe("gc").stdout_has("address 10.0.1.1 of br0: freed");
    let (key, value) = store.iter().find(|(key, _)| key.contains("/bridges/")).unwrap();
    host.netpipe(["kv", "put", key.as_str(), value.as_str()]).status(0);
    without(&host, "/br0@/");

    let twice = "10.0.0.1 is a duplicate on `br0`: `eth1` on `netns:web` of host `h1` has it, and bridge `br0`";
    host.netpipe("check").status(1).stdout_has(twice);
    host.netpipe("attach netns:db br0 10.0.1.1/24").status(3).stderr_has("belongs to bridge `br0`");
    host.netpipe("check --repair").status(1).stdout_has("cannot restore its address 10.0.0.1");
    assert_eq!(addresses(&host, "br0"), "10.0.1.1/24");
    assert!(web.sh("ip -o address").contains("10.0.0.1/24"));
    host.netpipe("detach netns:web").status(0);
    host.netpipe("check --repair").status(0);

    // An address that was added by hand has no record, but is detected too.
    host.netpipe("attach netns:db br0 10.0.0.7/24").status(0);
    host.sh("ip address add 10.0.0.7/24 dev br0");
    host.netpipe("check netns:db").status(1).stdout_has("10.0.0.7 is a duplicate");
}

#[test]
fn a_refused_attach_reports_the_repair_that_it_did() {
    let host = Host::new();
    host.add_container("a");
    host.add_container("b");
    host.netpipe("attach netns:a br0 10.0.0.5/24").status(0);
    host.netpipe("attach netns:b br0 10.0.1.6/24").status(0);
    host.sh("ip link del br0");
    let refused = || host.netpipe("attach netns:b br0 10.0.0.5/24 -i eth1").status(3);
    refused().stderr_has("`eth1` differed from its record, and has been repaired");
    assert!(!refused().err.contains("repaired"));
}

#[test]
fn dry_run_and_plan_refuse_an_address_in_use() {
    let host = Host::new();
    host.add_container("web");
    host.add_container("db");
    let has =
        |name| format!("attachments: {{'netns:{name}': [{{link: br0, address: 10.0.0.9/24}}]}}");
    apply(&host, "apply", &has("db")).status(0);
    host.netpipe("attach netns:web br0 10.0.0.9/24 --dry-run").status(3).stderr_has("`netns:db`");
    let plan = apply(&host, "plan", &has("web"));
    assert_ne!(plan.code(), Some(0));
    plan.stderr_has("`netns:db`");
    apply(&host, "plan --prune", &has("web")).status(0);
}
