//! Which addresses `attach` accepts, and which it refuses because of a conflict.

use crate::support::{Host, TestCommand, fixtures, needs};

#[test]
fn attach_assigns_several_ipv4_and_ipv6_addresses() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let all = ["10.0.0.5/24", "10.0.0.6/24", "172.16.0.1/31", "fd00::5/64", "fd01::1/127"];
    host.netpipe(format!("attach netns:blue br0 {}", all.join(" "))).status(0);
    let inside = blue.sh("ip -br address show dev eth1");
    for address in all {
        assert!(inside.contains(address), "{address}: {inside}");
    }
}

#[test]
fn address_none_attaches_a_link_without_addresses() {
    let host = Host::new();
    let blue = host.add_container("blue");
    for (spelling, ifname) in [("none", "eth1"), ("0/0", "eth2")] {
        host.netpipe(format!("attach netns:blue br0 {spelling} -i {ifname}"))
            .status(0)
            .stdout(&format!("attached: netns:blue {ifname} in br0 with -\n"));
        let held = blue.sh(&format!("ip -4 -o address show dev {ifname}"));
        assert_eq!(held, "");
    }
    host.netpipe("ip list").status(0).stdout_lacks("netns:blue");
}

#[test]
fn an_address_belongs_to_one_container_of_a_network() {
    let host = Host::new();
    let _all = [host.add_container("blue"), host.add_container("red")];
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let before = host.snapshot();
    host.netpipe("attach netns:red br0 10.0.0.5/24").status(3).stdout("").stderr(
        "error: cannot attach `netns:red` to `br0`: address 10.0.0.5 of network `br0` belongs \
             to `eth1` on `netns:blue` of host `h1`\nhint: specify another address, or free it: \
             netpipe detach netns:blue eth1\n",
    );
    before.assert_same(&host.snapshot());
    // The same address is free on another bridge.
    host.netpipe("attach netns:red br1 10.0.0.5/24").status(0);
}

#[test]
fn a_running_namespace_keeps_its_address_after_losing_its_name() {
    let host = Host::new();
    let (blue, _red) = (host.add_container("blue"), host.add_container("red"));
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let mut process = TestCommand::new(blue.namespaces(), "sleep", "600").spawn();
    host.remove_container(blue.clone());
    let before = host.snapshot();
    let attach = "attach netns:red br0 10.0.0.5/24 --no-probe";
    host.netpipe(attach).status(3).stderr_has("free it: netpipe detach netns:blue eth1");
    host.netpipe("bridge add br0 --address 10.0.0.5/24").status(3);
    before.assert_same(&host.snapshot());
    assert!(blue.sh("ip address show dev eth1").contains("10.0.0.5/24"));

    process.kill().unwrap();
    process.wait().unwrap();
    host.netpipe(attach).status(0);
}

#[test]
fn a_reserved_address_is_refused() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("ip reserve br0 10.0.0.5 --note printer").status(0);
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24")
        .status(3)
        .stderr_has("is reserved with `netpipe ip reserve`")
        .stderr_has("hint: specify another address, or free it: netpipe ip release br0 10.0.0.5");
    before.assert_same(&host.snapshot());
    host.netpipe("ip release br0 10.0.0.5").status(0);
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
}

#[test]
fn an_address_in_another_interfaces_subnet_is_refused() {
    let host = Host::new();
    fixtures::add_default_uplink(&host.add_container("blue"));
    let before = host.snapshot();
    for (address, what) in [
        ("192.168.7.9/24", "`192.168.7.9/24` conflicts with the route `192.168.7.0/24 dev up0`"),
        ("192.168.7.9/16", "`192.168.7.9/16` conflicts with the route `192.168.7.0/24 dev up0`"),
        ("fd07::9/64", "`fd07::9/64` conflicts with the route `fd07::/64"),
        ("192.168.7.2/24", "`192.168.7.2` is already on `up0`"),
    ] {
        host.netpipe(format!("attach netns:blue br0 {address}"))
            .status(3)
            .stderr_has(what)
            .stderr_has("hint: specify an");
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn same_subnet_flag_allows_two_interfaces_in_one_subnet() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe("attach netns:blue br1 10.0.0.6/24").status(3).stderr_has("pass --same-subnet");
    host.netpipe("attach netns:blue br1 10.0.0.6/24 --same-subnet").status(0);
    blue.sh("ip link del eth2");
    host.netpipe("check --repair").status(0);
    host.netpipe("check").status(0);
    assert!(blue.sh("ip -br address show eth2").contains("10.0.0.6/24"));
}

#[test]
fn unregistered_addresses_leave_no_reservation() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 --no-register").status(0);
    host.netpipe("ip list --json").status(0).stdout("[]\n");
    assert!(blue.sh("ip -br address").contains("10.0.0.5/24"));
    host.netpipe("list").status(0).stdout_has("netns:blue");
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn an_address_that_a_killed_command_reserved_is_free_at_once() {
    let host = Host::new();
    host.add_container("blue");
    host.add_container("red");
    let killed = host.command("attach netns:blue br0 10.0.0.5/24").inject_fault("kill:1");
    killed.run().assert_killed();
    let began = std::time::Instant::now();
    host.netpipe("attach netns:red br0 10.0.0.5/24").status(0);
    // The command must not have waited for the lock's timeout of 30 seconds.
    assert!(began.elapsed() < std::time::Duration::from_secs(20));
}

#[test]
fn check_accepts_addresses_with_noprefixroute() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.sh("ip -4 address flush br0 && ip address add 10.0.0.1/24 dev br0 noprefixroute");
    blue.sh("ip -4 address flush eth1 && ip address add 10.0.0.5/24 dev eth1 noprefixroute");
    host.netpipe("check").status(0);
}

#[test]
fn check_accepts_addresses_of_links_in_a_vrf() {
    if !needs("vrf") {
        return;
    }
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let vrf = "ip link add vrf1 up type vrf table 10";
    host.sh(&format!("{vrf} && ip link set br0 master vrf1"));
    blue.sh(&format!("{vrf} && ip link set eth1 master vrf1"));
    host.netpipe("check").status(0);
}
