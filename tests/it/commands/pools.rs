//! `auto`: the next free address of a network's pool, never the same one twice.

use std::collections::BTreeSet;

use crate::support::{Host, RunOutput};

fn addresses(run: RunOutput) -> Vec<String> {
    let report = run.status(0).json();
    let list = report["addresses"].as_array().unwrap();
    list.iter().map(|ip| ip.as_str().unwrap().to_owned()).collect()
}

fn attach(host: &Host, name: &str, what: &str) -> Vec<String> {
    host.add_container(name);
    addresses(host.netpipe(format!("attach netns:{name} {what} --json")))
}

#[test]
fn auto_allocates_the_lowest_free_address_of_a_subnet() {
    let host = Host::new();
    let what = "br0 auto --subnet 10.0.0.0/29";
    assert_eq!(attach(&host, "a", what), ["10.0.0.1/29"]);
    assert_eq!(attach(&host, "b", what), ["10.0.0.2/29"]);
    host.netpipe("detach netns:a").status(0);
    assert_eq!(attach(&host, "c", what), ["10.0.0.1/29"]);
}

#[test]
fn auto_allocates_an_address_of_each_family() {
    let host = Host::new();
    host.netpipe("network add br0 --subnet 10.0.0.0/24 --subnet fd00::/64").status(0);
    assert_eq!(attach(&host, "a", "br0 auto"), ["10.0.0.1/24", "fd00::1/64"]);
    assert_eq!(attach(&host, "b", "br0 auto"), ["10.0.0.2/24", "fd00::2/64"]);
}

#[test]
fn auto_respects_gateways_exclusions_ranges_and_reservations() {
    let host = Host::new();
    host.netpipe(
        "network add br0 --subnet 10.0.0.0/24 --gateway 10.0.0.10 \
         --range 10.0.0.10-10.0.0.15 --exclude 10.0.0.12-10.0.0.13",
    )
    .status(0);
    host.netpipe("ip reserve br0 10.0.0.11").status(0);
    assert_eq!(attach(&host, "a", "br0 auto"), ["10.0.0.14/24"]);
    assert_eq!(attach(&host, "b", "br0 auto"), ["10.0.0.15/24"]);
}

#[test]
fn the_bridges_own_address_is_not_handed_out() {
    let host = Host::new();
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    assert_eq!(attach(&host, "a", "br0 auto --subnet 10.0.0.0/24"), ["10.0.0.2/24"]);
}

#[test]
fn a_full_pool_is_a_conflict() {
    let host = Host::new();
    let what = "br0 auto --subnet 10.0.0.0/30";
    attach(&host, "a", what);
    attach(&host, "b", what);
    host.add_container("c");
    let before = host.snapshot();
    host.netpipe(format!("attach netns:c {what}"))
        .status(3)
        .stderr_has("subnet 10.0.0.0/30 of network `br0` has no free address")
        .stderr_has("hint: see `netpipe ip list br0`, or add a subnet");
    before.assert_same(&host.snapshot());
}

#[test]
fn auto_without_a_subnet_is_refused() {
    let host = Host::new();
    host.add_container("a");
    let before = host.snapshot();
    host.netpipe("attach netns:a br0 auto")
        .status(2)
        .stderr_has("network `br0` has no subnet to choose from")
        .stderr_has("hint: pass --subnet, or register one");
    before.assert_same(&host.snapshot());
}

#[test]
fn the_bridges_own_subnet_is_proposed() {
    let host = Host::new();
    host.add_container("a");
    host.sh("ip link add br5 type bridge && ip address add 10.5.0.1/24 dev br5");
    host.netpipe("attach netns:a br5 auto")
        .status(2)
        .stderr_has("netpipe network add br5 --subnet 10.5.0.0/24");
}

#[test]
fn a_full_subnet_hint_names_the_right_ip_list() {
    let host = Host::new();
    attach(&host, "a", "br3 10.3.0.1/30");
    attach(&host, "b", "br3 10.3.0.2/30");
    host.netpipe("network add tiny --bridge br3 --subnet 10.3.0.0/30").status(0);
    host.add_container("c");
    host.netpipe("attach netns:c net:tiny auto")
        .status(3)
        .stderr_has("hint: see `netpipe ip list br3`, or add a subnet");
    for (name, address) in [("", "10.4.0.5/24"), (" -i eth1", "10.4.0.6/24")] {
        let warning = format!(
            "warning: {address} is outside the subnets of network `tiny`, which has 10.3.0.0/30"
        );
        host.netpipe(format!("attach netns:c net:tiny {address}{name}"))
            .status(0)
            .stderr_has(&warning);
    }
}

#[test]
fn two_hosts_of_one_store_never_get_the_same_address() {
    let host = Host::new();
    let mut seen = BTreeSet::new();
    for n in 0..6 {
        let name = format!("c{n}");
        host.add_container(&name);
        let line = format!("attach netns:{name} br0 auto --subnet 10.0.0.0/24 --json");
        let of_host = format!("h{}", n % 2);
        let run = host.command(&line).env("NETPIPE_HOST", &of_host).run();
        seen.extend(addresses(run));
    }
    assert_eq!(seen.len(), 6, "{seen:?}");
}

#[test]
fn a_static_and_an_auto_address_can_be_combined() {
    let host = Host::new();
    host.add_container("a");
    let run = host.netpipe("attach netns:a br0 10.0.0.1/24 auto --subnet 10.0.0.0/24 --json");
    assert_eq!(addresses(run), ["10.0.0.1/24", "10.0.0.2/24"]);
}

#[test]
fn options_that_conflict_with_the_auto_address_are_refused() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("bridge add lan0 --mtu 1000").status(0);
    let before = host.snapshot();
    for (request, why) in [
        (
            "br0 auto --subnet 10.0.0.0/24 --gateway 10.1.0.1",
            "gateway `10.1.0.1` is outside 10.0.0.0/24",
        ),
        (
            "br0 auto --subnet 10.0.0.0/24 --gateway fd00::1",
            "gateway `fd00::1` is outside the subnets of this link",
        ),
        ("br0 auto --subnet fd00::/64 --mtu 1000", "at least 1280"),
        ("lan0 fd00::5/64", "at least 1280"),
    ] {
        host.netpipe(format!("attach netns:blue {request}")).status(2).stderr_has(why);
        before.assert_same_kernel(&host.snapshot());
    }
    host.netpipe("ip list br0 --json").status(0).stdout("[]\n");
}

#[test]
fn a_gateway_that_was_given_is_not_handed_out() {
    let host = Host::new();
    host.netpipe("network add br0 --subnet 10.0.0.0/24 --subnet fd00::/64").status(0);
    assert_eq!(
        attach(&host, "a", "br0 auto 10.0.0.5/24@10.0.0.1 fd00::5/64@fd00::1"),
        ["10.0.0.5/24", "fd00::5/64", "10.0.0.2/24", "fd00::2/64"]
    );
    // `auto` also skips an address that the interface already has.
    attach(&host, "c", "br0 10.0.0.7/24@10.0.0.1");
    let more = addresses(host.netpipe("attach netns:c br0 auto -i eth1 --json"));
    assert_eq!(more, ["10.0.0.7/24", "10.0.0.3/24", "fd00::1/64"]);
}
