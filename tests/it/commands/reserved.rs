//! `attach --reserved`: attachments that use a reserved address.

use serde_json::json;

use super::batch::run_batch;
use crate::support::{Host, RunOutput};

const USE: &str = "attach --reserved netns:blue br0 10.0.0.9/24";

fn scene() -> Host {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("ip reserve br0 10.0.0.9 --note printer").status(0);
    host
}

/// Each address in `ip list`: its owner, whether it is reserved, and its note.
fn held(host: &Host) -> serde_json::Value {
    let all = host.netpipe("ip list --json").status(0).json();
    let one =
        |one: &serde_json::Value| json!([one["owner"]["target"], one["reserved"], one["note"]]);
    all.as_array().unwrap().iter().map(one).collect()
}

fn lent() -> serde_json::Value {
    json!([["netns:blue", true, "printer"]])
}

#[test]
fn a_reserved_address_is_used_and_reserved_again_after_detach() {
    let host = scene();
    let before = host.snapshot();
    host.netpipe(USE).status(0).stdout("attached: netns:blue eth1 in br0 with 10.0.0.9/24\n");
    assert_eq!(held(&host), lent());
    host.netpipe("ip list").status(0).stdout(
        "NETWORK  ADDRESS   OWNER                          NOTE\n\
         br0      10.0.0.9  h1/netns:blue/eth1 (reserved)  printer\n",
    );
    let there = host.snapshot();
    for again in [USE, "attach netns:blue br0 10.0.0.9/24"] {
        host.netpipe(again).status(0).stdout_has("unchanged");
        there.assert_same(&host.snapshot());
    }
    // Like any other address, it can belong to only one attachment.
    let red = host.add_container("red");
    host.netpipe("attach --reserved netns:red br0 10.0.0.9/24")
        .status(3)
        .stderr_has("belongs to `eth1` on `netns:blue`");
    host.netpipe("check").status(0);
    host.netpipe("gc").status(0);
    assert_eq!(held(&host), lent());
    host.netpipe("detach netns:blue").status(0);
    host.remove_container(red);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_reserved_address_without_the_flag_is_refused_with_a_hint() {
    let host = scene();
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.9/24")
        .status(3)
        .stderr_has("address 10.0.0.9 of network `br0` is reserved with `netpipe ip reserve`")
        .stderr_has("hint: to use the reserved address, pass --reserved");
    host.netpipe("attach --subnet 10.0.0.8/30 netns:blue br0 auto --dry-run")
        .status(0)
        .stdout_has("10.0.0.10/30");
    before.assert_same(&host.snapshot());
}

#[test]
fn reserved_flag_treats_unreserved_addresses_as_usual() {
    let host = scene();
    host.netpipe("attach --reserved netns:blue br0 10.0.0.9/24 10.0.0.5/24").status(0);
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(held(&host), json!([[null, true, "printer"]]));
}

#[test]
fn a_reservation_released_while_in_use_is_freed_on_detach() {
    let host = scene();
    host.netpipe(USE).status(0);
    host.netpipe("ip reserve br0 10.0.0.9").status(3);
    host.netpipe("ip release br0 10.0.0.9").status(0);
    assert_eq!(held(&host)[0][1], false);
    host.netpipe("ip release br0 10.0.0.9").status(3).stderr_has("belongs to `eth1`");
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn an_attachment_is_extended_and_replaced_with_a_reserved_address() {
    let host = scene();
    host.netpipe("ip reserve br0 10.0.0.8").status(0);
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe(format!("{USE} -i eth1").as_str()).status(0).stdout_has("extended");
    // --reserved applied only to the first address.
    host.netpipe("attach -i eth1 netns:blue br0 10.0.0.8/24")
        .status(3)
        .stderr_has("pass --reserved");
    // A replacement attachment takes over the reserved address.
    host.netpipe("attach --exact --host-ifname b0 -i eth1 netns:blue br0 10.0.0.9/24").status(0);
    assert_eq!(held(&host)[1], lent()[0]);
    // A replacement with another address leaves the first one merely reserved again.
    host.netpipe("attach --exact --reserved --host-ifname b1 -i eth1 netns:blue br0 10.0.0.8/24")
        .status(0);
    assert_eq!(held(&host)[1], json!([null, true, "printer"]));
    host.netpipe("attach --exact -i eth1 --subnet 10.0.0.0/24 netns:blue br0 auto")
        .status(0)
        .stdout_has("10.0.0.1/24");
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn reservation_survives_a_failed_attach_and_a_removed_target() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("ip reserve br0 10.0.0.9 --note printer").status(0);
    let before = host.snapshot();
    for nth in [2, 5] {
        let failed = host.command(USE).inject_fault(&format!("fail:{nth}")).run();
        assert_ne!(failed.code(), Some(0));
        before.assert_same(&host.snapshot());
    }
    host.netpipe(USE).status(0);
    host.remove_container(blue);
    host.netpipe("gc").status(0);
    assert_eq!(held(&host), json!([[null, true, "printer"]]));
}

#[test]
fn repair_reuses_the_reserved_address() {
    let host = scene();
    host.netpipe(USE).status(0);
    let there = held(&host);
    let link = host.sh("ip -o link show master br0");
    let name = link.split([':', '@']).nth(1).unwrap().trim().to_owned();
    host.sh(&format!("ip link del {name}"));
    host.netpipe("check --repair").status(0);
    assert_eq!(held(&host), there);
}

#[test]
fn batch_and_apply_can_use_a_reserved_address() {
    let host = scene();
    host.add_container("red");
    let before = host.snapshot();
    let lines = "attach --reserved netns:blue br0 10.0.0.9/24\nattach netns:red br0 10.0.0.5/24\n";
    run_batch(&host, lines).status(0);
    assert_eq!(held(&host)[1], lent()[0]);
    host.netpipe("detach netns:blue").status(0);
    host.netpipe("detach netns:red").status(0);
    before.assert_same(&host.snapshot());

    let file = "version: 1\nattachments:\n  netns:blue:\n    - {link: br0, address: 10.0.0.9/24, reserved: true}\n";
    let apply = |file: &str| -> RunOutput { host.command("apply -f -").stdin_text(file).run() };
    apply(&file.replace(", reserved: true", ""))
        .status(1)
        .stderr_has("or `reserved: true` in a topology");
    before.assert_same(&host.snapshot());
    apply(file).status(0);
    assert_eq!(held(&host), lent());
    apply(file).status(0);
    let exported = host.netpipe("export").status(0).out;
    assert!(exported.contains("reserved: true"), "{exported}");
    host.netpipe("detach netns:blue").status(0);
    apply(&exported).status(0);
    assert_eq!(held(&host), lent());
}

#[test]
fn a_veth_pairs_peer_can_use_a_reserved_address() {
    let host = Host::new();
    host.add_container("blue");
    host.add_container("red");
    let wire =
        "attach netns:blue veth:netns:red 10.9.0.1/30 --peer-address 10.9.0.2/30 --network w";
    host.netpipe("ip reserve w 10.9.0.2 --note far").status(0);
    let before = host.snapshot();
    host.netpipe(wire).status(3).stderr_has("pass --reserved");
    host.netpipe(format!("{wire} --reserved").as_str()).status(0);
    host.netpipe("detach netns:red").status(0);
    before.assert_same(&host.snapshot());
}
