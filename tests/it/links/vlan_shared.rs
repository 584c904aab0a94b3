//! A NIC's VLAN links that another store or another program also uses.

use super::nic_scene::setup_host_with_nic;
use crate::support::{Container, Host, RunOutput, needs};

/// Runs netpipe with a second state directory.
#[track_caller]
fn other(host: &Host, line: &str) -> RunOutput {
    let place = host.directory().join("other");
    host.command(line).env("NETPIPE_STATE_DIR", place).run()
}

/// A NIC whose VLAN 10 has 10.9.0.1 at the far end.
fn trunk() -> (Host, Container) {
    let (host, lan) = setup_host_with_nic();
    lan.sh("ip link add link eth0 name ten type vlan id 10 && ip link set ten up && \
         ip address add 10.9.0.1/24 dev ten");
    (host, lan)
}

#[test]
fn a_vlan_link_stays_while_another_store_uses_it() {
    if !needs("vlan") {
        return;
    }
    let (host, _lan) = trunk();
    host.add_container("blue");
    let red = host.add_container("red");
    let before = host.snapshot();
    host.netpipe("attach netns:blue nic0 10.9.0.5/24 --vlan 10").status(0);
    other(&host, "attach netns:red nic0 10.9.0.6/24 --vlan 10").status(0);
    host.netpipe("detach netns:blue --dry-run").status(0).stdout_lacks("nic0.10");
    host.netpipe("detach netns:blue").status(0).stderr("");
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
    assert!(red.eventually_reaches("10.9.0.1"));
    other(&host, "check").status(0);
    other(&host, "detach netns:red").status(0);
    host.netpipe("gc").status(0).stdout_has("nic0.10");
    before.assert_same_kernel(&host.snapshot());
}

#[test]
fn a_vlan_link_stays_while_a_foreign_container_uses_it() {
    if !needs("vlan") {
        return;
    }
    let (host, _lan) = trunk();
    host.add_container("blue");
    let red = host.add_container("red");
    let before = host.snapshot();
    let attach = "attach netns:blue nic0 10.9.0.5/24 --svlan 7 --vlan 10";
    host.netpipe(attach).status(0);
    // Like an engine, create the link on the host and then move it.
    let parents = ["nic0.7.10", "nic0.7"];
    for parent in parents {
        host.sh(&format!(
            "ip link add link {parent} name moved0 type macvlan && \
             ip link set moved0 netns {}",
            red.netns_path()
        ));
        host.netpipe("detach netns:blue --dry-run")
            .status(0)
            .stdout_lacks(&format!("ip link del {parent}\n"));
        host.netpipe("detach netns:blue").status(0).stderr("");
        red.sh("ip link show moved0");
        host.sh(&format!("ip link show {parent}"));
        host.netpipe("gc").status(0);
        red.sh("ip link show moved0 && ip link del moved0");
        host.netpipe(attach).status(0);
    }
    host.netpipe("detach netns:blue").status(0);
    before.assert_same_kernel(&host.snapshot());
}
