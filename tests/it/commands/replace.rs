//! Replacing an attachment results in the new one, or leaves the old one unchanged.

use crate::support::{Host, fixtures};

#[test]
fn exact_replaces_an_attachment_with_one_on_another_bridge() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 -i eth1").status(0);
    host.netpipe("attach netns:blue br1 10.1.0.5/24 -i eth1 --mtu 1400 --exact")
        .status(0)
        .stdout_has("replaced: netns:blue eth1 in br1 with 10.1.0.5/24, freed 10.0.0.5/24\n");
    let inside = blue.sh("ip -br address show eth1");
    assert!(inside.contains("10.1.0.5/24"), "{inside}");
    assert!(!inside.contains("10.0.0.5"), "{inside}");
    host.try_sh("ip link show br0").status(1);
    host.netpipe("ip list br0 --json").status(0).stdout("[]\n");
}

#[test]
fn a_wrong_prefix_length_can_be_corrected() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.8/16").status(0);
    let before = host.snapshot();
    for name in ["", " -i eth1"] {
        let line = format!("attach netns:blue br0 10.0.0.8/24{name}");
        host.netpipe(format!("{line} --dry-run"))
            .status(0)
            .stdout_has("ip address add 10.0.0.8/24 brd + dev eth1");
        before.assert_same(&host.snapshot());
    }
    host.netpipe("attach netns:blue br0 10.0.0.8/24")
        .status(0)
        .stdout_has("updated: netns:blue eth1 in br0 with 10.0.0.8/24\n");
    let inside = blue.sh("ip -br -4 address show eth1");
    assert!(inside.contains("10.0.0.8/24"), "{inside}");
}

#[test]
fn detach_after_a_replacement_restores_the_original_default_route() {
    let host = Host::new();
    fixtures::add_default_uplink(&host.add_container("blue"));
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1 -i eth1").status(0);
    host.netpipe("attach netns:blue br0 10.0.0.6/24@10.0.0.2 -i eth1 --exact --host-ifname b0")
        .status(0);
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_failed_replacement_restores_the_old_attachment() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let _red = host.add_container("red");
    fixtures::add_default_uplink(&blue);
    fixtures::add_docker_firewall(&host);
    host.netpipe("attach netns:red br1 10.1.0.5/24").status(0);
    host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1 -i eth1").status(0);
    let before = host.snapshot();
    for (failing, status) in [
        // An address in use fails at the reservation.
        ("br1 10.1.0.5/24", 3),
        // A route that the kernel refuses fails at the last step.
        ("br1 10.1.0.6/24 --route 10.9.0.0/16,via=192.168.1.1", 1),
        ("up9 10.1.0.6/24", 4),
    ] {
        host.netpipe(format!("attach netns:blue {failing} -i eth1 --exact"))
            .status(status)
            .stdout("")
            .stderr_has("error: cannot attach `netns:blue`");
        before.assert_same(&host.snapshot());
    }
    assert_eq!(host.netpipe("check").code(), Some(0));
}

/// One address of 10.7.0.0/16 for each number in `range`, separated by spaces.
fn addresses(range: std::ops::Range<u32>) -> String {
    let all = range.map(|n| format!("10.7.{}.{}/16", n / 250, n % 250 + 1));
    all.collect::<Vec<_>>().join(" ")
}

#[test]
fn more_than_124_addresses_are_refused_before_any_change() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 -i eth1").status(0);
    let index = || blue.sh("ip -o link show eth1 | cut -d: -f1");
    let before = (host.snapshot(), index());
    let many = addresses(0..125);
    host.netpipe(format!("attach netns:blue br1 {many} -i eth1 --exact"))
        .status(2)
        .stderr_has("125 addresses are more than the 124 that one attach can reserve")
        .stderr_has("hint: attach with some of them");
    before.0.assert_same(&host.snapshot());
    assert_eq!(before.1, index());
}

#[test]
fn an_attachment_with_124_addresses_is_replaced_extended_and_released() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let before = host.snapshot();
    let held = || {
        let list = host.netpipe("ip list --json").status(0).json();
        list.as_array().unwrap().len()
    };
    host.netpipe("attach netns:blue br0 10.0.0.5/24 -i eth1").status(0);
    let many = addresses(0..124);
    host.netpipe(format!("attach netns:blue br1 {many} -i eth1 --exact")).status(0);
    assert_eq!(held(), 124);
    let more = addresses(124..248);
    host.netpipe(format!("attach netns:blue br1 {more} -i eth1")).status(0);
    assert_eq!(held(), 248);
    assert_eq!(blue.sh("ip -o -4 address show eth1").lines().count(), 248);
    host.netpipe("attach netns:blue br2 10.2.0.5/24 -i eth1 --exact").status(0);
    host.netpipe("gc").status(0);
    assert_eq!(held(), 1);
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn only_apply_takes_the_option_replace() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let before = host.snapshot();
    let change = "attach netns:blue br0 10.0.0.5/24 --mac 02:00:00:00:00:05";
    let line = &format!("{change} --replace");
    for call in [host.command(line), host.command("batch -").stdin_text(line)] {
        call.run().status(2).stderr_has("omit it");
    }
    before.assert_same(&host.snapshot());

    // The hint must also hold in a batch, which refuses --exact.
    host.command("batch -").stdin_text(change).run().status(0);
    let blue = host.get_container("blue");
    blue.sh("ip link show eth1 | grep 02:00:00:00:00:05");
}
