//! Repeating `attach` with the same request, a conflicting one, or an extended one.

use crate::support::{Host, fixtures};

#[test]
fn repeating_an_attach_changes_nothing() {
    let host = Host::new();
    fixtures::add_default_uplink(&host.add_container("blue"));
    let line = "attach netns:blue br0 10.0.0.5/24@10.0.0.1 fd00::5/64 --mtu 1400 --mac U:x \
        --route 10.9.0.0/16,via=10.0.0.2 --sysctl net.ipv4.ip_forward=1";
    host.netpipe(line).status(0);
    let before = host.snapshot();
    for again in [line, &format!("{line} -i eth1")] {
        host.netpipe(again)
            .status(0)
            .stdout("unchanged: netns:blue eth1 in br0 with 10.0.0.5/24,fd00::5/64\n")
            .stderr("");
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn repeating_an_attach_with_none_or_auto_changes_nothing() {
    let host = Host::new();
    let _all = [host.add_container("blue"), host.add_container("red")];
    for line in ["attach netns:blue br0 none", "attach netns:red br0 auto --subnet 10.0.0.0/24"] {
        host.netpipe(line).status(0).stdout_has("attached:");
        let before = host.snapshot();
        host.netpipe(line).status(0).stdout_has("unchanged:");
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn a_changed_attach_reports_the_difference_and_refuses_another_link() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 -i eth1 --mac 02:00:00:00:00:01").status(0);
    host.netpipe("attach netns:blue br1 10.0.0.5/24 -i eth1")
        .status(3)
        .stdout("")
        .stderr_has("`eth1` is already attached, and its link is br0, not br1")
        .stderr_has("hint: pass --exact to change it");
    for (request, difference) in [
        (
            "br0 10.0.0.5/24 --mac 02:00:00:00:00:02",
            "its MAC is 02:00:00:00:00:01, not 02:00:00:00:00:02",
        ),
        ("br0 10.0.0.5/24 --mtu 1400", "its MTU is 1500, not 1400"),
        ("br0 10.0.0.5/24 --host-ifname x0", "its host interface is np"),
        ("br0 10.0.0.5/24 --network acme", "its network is br0, not acme"),
        ("br0 10.0.0.5/24@10.0.0.1", "it has no default route via 10.0.0.1"),
        ("br0 10.0.0.5/24 --route 10.9.0.0/16", "it has no route 10.9.0.0/16"),
        (
            "br0 10.0.0.5/24 --sysctl net.ipv4.ip_forward=1",
            "it lacks the sysctl net/ipv4/ip_forward=1",
        ),
    ] {
        let line = format!("attach netns:blue {request}");
        host.netpipe(&line).status(0).stdout_has(difference);
        host.netpipe(&line).status(0).stdout_has("unchanged: ");
    }
    host.get_container("blue")
        .try_sh("ip link; ip route")
        .stdout_has("02:00:00:00:00:02")
        .stdout_has("mtu 1400")
        .stdout_has("default via 10.0.0.1")
        .stdout_has("10.9.0.0/16");
    host.netpipe("check").status(0);
}

#[test]
fn a_further_address_is_added() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 -i eth1").status(0);
    host.netpipe("attach netns:blue br0 10.0.0.6/24 fd00::5/64 -i eth1")
        .status(0)
        .stdout("extended: netns:blue eth1 in br0 with 10.0.0.5/24,10.0.0.6/24,fd00::5/64\n");
    let inside = blue.sh("ip -br address show eth1");
    for address in ["10.0.0.5/24", "10.0.0.6/24", "fd00::5/64"] {
        assert!(inside.contains(address), "{inside}");
    }
    let taken = host.netpipe("ip list br0 --json").json();
    assert_eq!(taken.as_array().unwrap().len(), 3);
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn repeating_an_attach_repairs_drift() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let line = "attach netns:blue br0 10.0.0.5/24 fd00::5/64";
    host.netpipe(line).status(0);
    let before = host.snapshot();
    blue.sh("ip link set eth1 down");
    host.netpipe(line).status(0).stdout_has("repaired:");
    before.assert_same(&host.snapshot());
    host.sh("ip link del $(ip -br link show master br0 | cut -d@ -f1)");
    host.netpipe(line).status(0).stdout_has("repaired:");
    before.assert_same(&host.snapshot());
}

#[test]
fn repeating_an_attach_reattaches_a_recreated_namespace() {
    let host = Host::new();
    host.add_container("blue");
    let line = "attach netns:blue br0 10.0.0.5/24";
    host.netpipe(line).status(0);
    let blue = host.add_container("blue");
    host.netpipe(line).status(0).stdout_has("repaired:");
    assert!(blue.sh("ip -br address show eth1").contains("10.0.0.5/24"));
    assert_eq!(host.sh("ip -br link show master br0").lines().count(), 1);
}

#[test]
fn an_unregistered_attachment_cannot_gain_a_registered_address() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 -i eth1 --no-register").status(0);
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.6/24 -i eth1")
        .status(3)
        .stderr_has("its addresses are not registered");
    before.assert_same(&host.snapshot());
}
