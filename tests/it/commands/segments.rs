//! An address or a MAC has one owner on a segment, by whichever name the segment is called.

use netpipe_store::{Kv, LocalKv, Op, Txn};

use crate::support::fixtures::create_lan;
use crate::support::{Host, needs};

/// A host with a bridge `br0` that is also called `brlan`, and two containers.
fn host() -> Host {
    let host = Host::new();
    host.sh("ip link add br0 type bridge && ip link set br0 up && \
         ip link property add dev br0 altname brlan");
    host.add_container("blue");
    host.add_container("red");
    host
}

/// A host with a NIC `eth0` on a LAN: see [`create_lan`].
fn on_lan() -> Host {
    let host = Host::new();
    create_lan(&host);
    host.add_container("blue");
    host
}

fn apply(host: &Host, text: &str) -> crate::support::RunOutput {
    let file = host.directory().join("topology.yaml");
    std::fs::write(&file, text).unwrap();
    host.netpipe(["apply", "-f", file.to_str().unwrap()].as_slice())
}

#[test]
fn an_altname_refers_to_the_same_link() {
    let host = host();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let before = host.snapshot();
    host.netpipe("attach netns:red brlan 10.0.0.5/24")
        .status(3)
        .stderr_has("address 10.0.0.5 of network `br0` belongs to `eth1` on `netns:blue`");
    host.netpipe("ip reserve brlan 10.0.0.5").status(3);
    host.netpipe("bridge del brlan").status(3).stderr_has("attachments use it");
    before.assert_same(&host.snapshot());
    host.netpipe("attach netns:red brlan 10.0.0.6/24")
        .status(0)
        .stdout("attached: netns:red eth1 in br0 with 10.0.0.6/24\n");
    host.netpipe("attach netns:red brlan 10.0.0.6/24").status(0).stdout_has("unchanged");
    host.netpipe("check").status(0);
}

#[test]
fn records_stored_under_an_altname_stay_valid() {
    let host = host();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    // Earlier releases recorded the name that was typed.
    let store = LocalKv::open(&host.state_dir()).unwrap();
    for (key, value) in host.dump_store() {
        let (old, value) = (key.replace("br0", "brlan"), value.replace("br0", "brlan"));
        store.txn(&Txn::when([]).then([Op::delete(key)])).unwrap();
        store.put(old.as_bytes(), value.as_bytes()).unwrap();
    }
    let before = host.snapshot();
    host.netpipe("attach netns:red br0 10.0.0.5/24")
        .status(3)
        .stderr_has("address 10.0.0.5 of network `brlan` belongs to `eth1` on `netns:blue`");
    host.netpipe("attach netns:blue brlan 10.0.0.5/24").status(0).stdout_has("unchanged");
    host.netpipe("bridge del br0").status(3).stderr_has("attachments use it");
    host.netpipe("check").status(0);
    before.assert_same(&host.snapshot());
    host.netpipe("detach netns:blue").status(0);
    host.netpipe("attach netns:red brlan 10.0.0.5/24").status(0).stdout_has("in br0 with");
}

#[test]
fn a_new_network_respects_the_addresses_already_on_its_bridge() {
    let host = host();
    host.netpipe("attach netns:blue br0 10.0.0.1/24").status(0);
    host.netpipe("ip reserve br0 10.0.0.2 --note printer").status(0);
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/24").status(0);
    host.netpipe("network add lab2 --bridge br0 --subnet 10.0.0.0/24").status(0);
    let before = host.snapshot();
    host.netpipe("attach netns:red net:lab 10.0.0.1/24")
        .status(3)
        .stderr_has("belongs to `eth1` on `netns:blue`");
    host.netpipe("attach netns:red net:lab 10.0.0.2/24")
        .status(3)
        .stderr_has("netpipe ip release br0 10.0.0.2");
    host.netpipe("ip reserve lab 10.0.0.1").status(3);
    before.assert_same(&host.snapshot());
    host.netpipe("attach netns:red net:lab auto").status(0).stdout_has("with 10.0.0.3/24");
    host.add_container("green");
    host.netpipe("attach netns:green net:lab2 auto").status(0).stdout_has("with 10.0.0.4/24");
    host.add_container("white");
    host.netpipe("attach netns:white net:lab2 10.0.0.3/24")
        .status(3)
        .stderr_has("address 10.0.0.3 of network `lab` belongs to `eth1` on `netns:red`");
}

#[test]
fn a_network_without_a_bridge_allocates_no_address_twice() {
    let host = host();
    host.netpipe("network add lab --subnet 10.0.0.0/24").status(0);
    host.netpipe("attach netns:blue br0 auto --network lab")
        .status(0)
        .stdout_has("with 10.0.0.1/24");
    host.netpipe("attach netns:red br0 10.0.0.1/24")
        .status(3)
        .stderr_has("address 10.0.0.1 of network `lab` belongs to `eth1` on `netns:blue`");
    host.netpipe("attach netns:red br0 auto --subnet 10.0.0.0/24")
        .status(0)
        .stdout_has("with 10.0.0.2/24");
    host.netpipe("attach netns:blue br0 10.0.0.2/24 --network lab -i eth1").status(3);
    host.netpipe("detach netns:blue").status(0);
    host.netpipe("detach netns:red").status(0);
    host.netpipe("ip list").status(0).stdout_lacks("10.0.0.");
}

#[test]
fn an_attachment_keeps_its_address_in_another_network() {
    let host = host();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/24").status(0);
    for (network, mtu) in [("lab", 1400), ("far", 1300), ("near", 1200), ("br0", 1100)] {
        host.netpipe(format!(
            "attach netns:blue br0 10.0.0.5/24 --network {network} --mtu {mtu} -i eth1 --exact"
        ))
        .status(0);
        let all = host.netpipe("ip list --json").status(0).json();
        assert_eq!(all.as_array().unwrap().len(), 1, "{all}");
        assert_eq!(all[0]["network"], network);
        let before = host.snapshot();
        // A replacement that fails half-way leaves the address with its old owner.
        host.command("attach netns:blue br0 10.0.0.5/24 --network lab2 -i eth1 --exact")
            .inject_fault("fail:6")
            .run()
            .status(1);
        before.assert_same(&host.snapshot());
        host.netpipe("attach netns:red br0 10.0.0.5/24")
            .status(3)
            .stderr_has("belongs to `eth1` on `netns:blue`");
    }
}

#[test]
fn another_networks_address_does_not_block_network_del() {
    let host = host();
    host.netpipe("network add br0 --subnet 10.0.0.0/24").status(0);
    host.netpipe("attach netns:blue br0 192.168.5.5/24 --network other").status(0);
    host.netpipe("network del br0").status(0);
}

#[test]
fn a_reserved_address_can_be_used_under_any_name_of_its_segment() {
    let host = host();
    host.netpipe("ip reserve br0 10.0.0.9").status(0);
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/24").status(0);
    host.netpipe("attach netns:blue net:lab 10.0.0.9/24 --reserved").status(0);
    host.netpipe("attach netns:red br0 10.0.0.9/24 --network br0 --reserved")
        .status(3)
        .stderr_has("belongs to `eth1` on `netns:blue`");
    host.netpipe("detach netns:blue").status(0);
    host.netpipe("ip release br0 10.0.0.9").status(0);
}

#[test]
fn apply_allocates_no_address_twice_on_one_segment() {
    let host = host();
    apply(
        &host,
        "version: 1\n\
         networks:\n\
         \x20 lab: {bridge: brlan, subnet: 10.0.0.0/24}\n\
         \x20 lab2: {bridge: br0, subnet: 10.0.1.0/24}\n\
         attachments:\n\
         \x20 netns:blue: [{link: \"net:lab\", address: 10.0.0.5/24}]\n\
         \x20 netns:red: [{link: \"net:lab2\", address: 10.0.0.5/24}]\n",
    )
    .status(1)
    .stderr_has("address 10.0.0.5 of network `lab` belongs to `eth1` on `netns:blue`");
    let all = host.netpipe("ip list --json").status(0).json();
    assert_eq!(all.as_array().unwrap().len(), 1, "{all}");
}

#[test]
fn conflicts_are_found_among_the_most_addresses_of_one_attach() {
    let host = host();
    let many = |from: u32| -> String {
        let all = (from..from + 124).map(|n| format!("10.0.{}.{}/16", n / 200, n % 200 + 1));
        all.collect::<Vec<_>>().join(" ")
    };
    host.netpipe("network add lab --bridge br0 --subnet 10.0.0.0/16").status(0);
    host.netpipe(format!("attach netns:blue br0 --network br0 {}", many(0))).status(0);
    host.netpipe(format!("attach netns:red net:lab {}", many(123)))
        .status(3)
        .stderr_has("belongs to `eth1` on `netns:blue`");
    host.netpipe(format!("attach netns:red net:lab {}", many(124))).status(0);
}

#[test]
fn addresses_of_the_host_and_its_router_are_refused() {
    if !needs("macvlan") {
        return;
    }
    let host = on_lan();
    let before = host.snapshot();
    for (ip, whose) in [
        ("192.168.7.1/24", "router on `eth0`"),
        ("192.168.7.2/24", "this host itself"),
        ("fd07::2/64", "this host itself"),
        ("fd07::1/64", "router on `eth0`"),
    ] {
        host.netpipe(format!("attach netns:blue eth0 {ip}")).status(3).stderr_has(whose);
    }
    before.assert_same(&host.snapshot());
    host.netpipe("attach netns:blue eth0 auto --subnet 192.168.7.0/24")
        .status(0)
        .stdout_has("with 192.168.7.4/24");
    host.sh(
        "ip link add br0 type bridge && ip address add 10.0.0.1/24 dev br0 && ip link set br0 up",
    );
    host.netpipe("attach netns:blue br0 10.0.0.1/24")
        .status(3)
        .stderr_has("10.0.0.1 is an address of this host itself");
}

#[test]
fn lan_is_probed_before_an_address_is_used() {
    if !needs("macvlan") {
        return;
    }
    let host = on_lan();
    let other = host.get_container("other");
    other.sh("ip address add 192.168.7.4/24 dev eth0 && ip address add 192.168.7.5/24 dev eth0");
    let shown = other.sh("ip -o link show eth0");
    let (_, mac) = shown.split_once("link/ether ").unwrap();
    let mac = mac.split(' ').next().unwrap();
    let before = host.snapshot();
    for ip in ["192.168.7.9/24", "fd07::9/64"] {
        host.netpipe(format!("attach netns:blue eth0 {ip}"))
            .status(3)
            .stderr_has(&format!("is in use: {mac} replies for it on `eth0`"))
            .stderr_has("--no-probe");
    }
    before.assert_same(&host.snapshot());
    host.netpipe("attach netns:blue eth0 auto --subnet 192.168.7.0/24")
        .status(0)
        .stdout_has("with 192.168.7.6/24");
    host.netpipe("attach netns:blue eth0 192.168.7.5/24 -i eth1").status(3);
    host.netpipe("attach netns:blue eth0 192.168.7.5/24 -i eth1 --no-probe").status(0);
}

#[test]
fn a_bridge_with_a_host_port_is_probed_too() {
    let host = on_lan();
    host.sh("ip link add br0 type bridge && ip link set br0 up && ip link set eth0 master br0");
    host.add_container("red");
    let text = |ip: &str| {
        format!(
            "version: 1\nattachments:\n\
             \x20 netns:blue: [{{link: br0, address: 192.168.7.{ip}/24}}]\n\
             \x20 netns:red: [{{link: br0, address: 192.168.7.20/24}}]\n"
        )
    };
    apply(&host, &text("9")).status(1).stderr_has("is in use: ");
    apply(&host, &text("21")).status(0);
}

#[test]
fn repair_does_not_restore_an_address_that_is_now_in_use() {
    let host = on_lan();
    host.sh("ip link add br0 type bridge && ip link set br0 up && ip link set eth0 master br0");
    let (blue, other) = (host.get_container("blue"), host.get_container("other"));
    let attach = "attach netns:blue br0 192.168.7.20/24";
    host.netpipe(attach).status(0);
    let whole = host.snapshot();
    for damage in ["ip address del 192.168.7.20/24 dev eth1", "ip link del eth1"] {
        blue.sh(damage);
        other.sh("ip address add 192.168.7.20/24 dev eth0");
        host.netpipe("check --repair")
            .status(1)
            .stdout_has("netns:blue eth1: not repaired")
            .stdout_has("192.168.7.20 is in use: ");
        host.netpipe(attach).status(3).stderr_has("replies for it");
        other.sh("ip address del 192.168.7.20/24 dev eth0");
        host.netpipe("check --repair").status(0);
        whole.assert_same(&host.snapshot());
    }
    blue.sh("ip link del eth1");
    other.sh("ip address add 192.168.7.20/24 dev eth0");
    host.netpipe(format!("{attach} --no-probe")).status(0).stdout_has("repaired");
}

#[test]
fn a_mac_in_use_on_the_segment_is_refused() {
    let host = host();
    let mac = "02:00:00:00:00:05";
    host.netpipe(format!("attach netns:blue br0 10.0.0.5/24 --mac {mac}")).status(0);
    let before = host.snapshot();
    host.netpipe(format!("attach netns:red br0 10.0.0.6/24 --mac {mac}"))
        .status(3)
        .stderr_has("the MAC 02:00:00:00:00:05 is already in use on this segment")
        .stderr_has("`eth1` of `netns:blue` has it");
    before.assert_same(&host.snapshot());
    host.sh("ip link add up0 type veth peer name up1 && ip link set up0 master br0 up && \
         bridge fdb add 02:00:00:00:00:07 dev up0 master static");
    host.netpipe("attach netns:red br0 10.0.0.6/24 --mac 02:00:00:00:00:07")
        .status(3)
        .stderr_has("behind `up0`");
    host.sh("ip link set up1 address 02:00:00:00:00:08 up && ping -c 1 -W 1 ff02::1%up1 || true");
    host.netpipe("attach netns:red br0 10.0.0.6/24 --mac 02:00:00:00:00:08")
        .status(3)
        .stderr_has("behind `up0`")
        .stderr_has("if it has just moved here, try again in 5 seconds");
    host.netpipe(format!("attach netns:blue br0 10.0.0.5/24 --mac {mac} -i eth1 --host-ifname b0"))
        .status(0);
    host.remove_container(host.get_container("blue"));
    host.netpipe(format!("attach netns:red br0 10.0.0.6/24 --mac {mac}")).status(0);
}

#[test]
fn a_removed_containers_address_can_be_reused() {
    let host = host();
    host.netpipe("attach netns:blue br0 10.0.0.1/30").status(0);
    host.netpipe("attach netns:red br0 10.0.0.2/30").status(0);
    host.remove_container(host.get_container("blue"));
    host.add_container("green");
    host.netpipe("attach netns:green br0 10.0.0.1/30").status(0);
    host.add_container("white");
    host.netpipe("attach netns:white br0 10.0.0.2/30")
        .status(3)
        .stderr_has("belongs to `eth1` on `netns:red`");
    host.remove_container(host.get_container("red"));
    host.netpipe("attach netns:white br0 auto --subnet 10.0.0.0/30")
        .status(0)
        .stdout_has("with 10.0.0.2/30");
}

#[test]
fn a_second_network_does_not_get_the_vlan_of_the_first() {
    let host = Host::new();
    let add = |name: &str, options: &str| {
        host.netpipe(format!("network add {name} --bridge br0 --subnet 10.0.0.0/24 {options}"))
    };
    add("acme", "--vlan 10").status(0);
    add("emca", "--vlan 20").status(0);
    let before = host.snapshot();

    let taken = "network `acme` is on `br0` in VLAN 10 already";
    add("other", "--vlan 10").status(3).stderr_has(taken);
    add("emca", "--vlan 10 --exact").stderr_has(taken);
    let file = "version: 1\nnetworks: {a: {bridge: br0, vlan: 30, subnet: 10.3.0.0/24}, \
                b: {bridge: br0, vlan: 30, subnet: 10.4.0.0/24}}";
    apply(&host, file).stderr_has("in VLAN 30 already");
    before.assert_same(&host.snapshot());

    // Release 0.6.0 let two networks share a VLAN.
    host.rewrite_store_values(|value| value.replace("\"vlan\":20", "\"vlan\":10"));
    add("emca", "--vlan 10").status(0);
    add("emca", "--vlan 10 --gateway 10.0.0.254 --exact").status(0);
    add("emca", "--vlan 20 --exact").status(0);
}

#[test]
fn a_topology_can_rename_the_network_of_a_vlan() {
    let host = Host::new();
    let file = host.directory().join("topology.yaml");
    for name in ["acme", "emca"] {
        let network = format!("{name}: {{bridge: br0, vlan: 10, subnet: 10.0.0.0/24}}");
        std::fs::write(&file, format!("version: 1\nname: site\nnetworks: {{{network}}}")).unwrap();
        host.netpipe(format!("apply --prune -f {}", file.display())).status(0);
    }
    host.netpipe("network list").stdout_has("emca").stdout_lacks("acme");
}

#[test]
fn an_address_that_cannot_be_probed_is_refused() {
    let host = on_lan();
    let attach = |options: &str| {
        let netpipe = crate::checkout::netpipe_binary();
        let line = format!(
            "--bounding-set -net_raw {netpipe} --state-dir {} attach netns:blue eth0 192.168.7.9/24 {options}",
            host.state_dir().display()
        );
        host.command_as("setpriv", line).run()
    };
    attach("").status(1).stderr_has("--no-probe");
    assert_eq!(host.get_container("blue").sh("ip -o link show type macvlan"), "");
    attach("--no-probe --no-announce").status(0);
}
