//! What `--vlan` implies on one host, in commands, files and the provider.

use serde_json::json;

use crate::support::{Host, RunOutput, has_feature, needs};

/// A host with the user's bridge `br0`. Both bridges are of Open vSwitch if the kernel cannot filter VLANs.
fn start_host() -> Host {
    let host = Host::new();
    if has_feature("vlan_filtering") {
        host.netpipe("bridge add br0 --vlan-filtering").status(0);
    } else {
        host.start_ovs();
        for name in ["netpipe0", "br0"] {
            host.netpipe(format!("bridge add {name} --ovs --datapath netdev")).status(0);
        }
    }
    host
}

#[track_caller]
fn assert_network(host: &Host, name: &str, expected: &serde_json::Value) {
    let shown = host.netpipe(format!("network show {name} --json")).status(0).json();
    assert_eq!(&json!([shown["bridge"], shown["tenant"], shown["carried_by"]]), expected);
}

fn run_file(host: &Host, command: &str, networks: &str) -> RunOutput {
    let file = format!("version: 1\nname: site\nnetworks: {{{networks}}}\n");
    host.command(format!("{command} -f -")).stdin_text(&file).run()
}

#[test]
fn later_vlans_on_an_automatic_ovs_bridge_are_carried_by_the_fabric() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    host.start_ovs();
    let add = |name: &str, vlan: u16, carrier: &str| {
        host.netpipe(format!("network add {name} --bridge ovs0 --vlan {vlan}")).status(0);
        assert_network(&host, name, &json!(["ovs0", name, carrier]));
    };

    add("acme", 10, "fabric");
    host.sh("ip link show ovs0");
    add("emca", 20, "fabric");
    host.netpipe("bridge add ovs0 --ovs").status(0);
    add("office", 30, "trunk");
}

#[test]
fn network_add_applies_vlan_defaults_only_at_creation() {
    if !needs("nftables") {
        return;
    }
    let host = start_host();
    host.netpipe("network add acme --vlan 10").status(0);
    host.netpipe("network add office --vlan 20 --bridge br0")
        .status(0)
        .stdout_has("carried by a trunk");
    host.netpipe("network add lab --vlan 30 --bridge br0 --tenant acme --layer2").status(0);
    host.netpipe(
        "network add plain --vlan 40 --bridge br0 --subnet 10.0.0.0/24 --carried-by trunk",
    )
    .status(0);

    for (name, vlan, expected) in [
        ("acme", 10, json!(["netpipe0", "acme", "fabric"])),
        ("office", 20, json!(["br0", "office", "trunk"])),
        ("lab", 30, json!(["br0", "acme", "fabric"])),
        ("plain", 40, json!(["br0", null, null])),
    ] {
        host.netpipe(format!("network add {name} --vlan {vlan}"))
            .status(0)
            .stdout_has("there already");
        assert_network(&host, name, &expected);
    }
    host.netpipe("network add plain --vlan 40").stderr_has("--tenant plain");
    host.netpipe("network add lab --vlan 30 --bridge br0 --tenant acme --exact")
        .stdout_has("there already");
    host.netpipe("network add office --layer2").status(0);
    assert_network(&host, "office", &json!(["br0", "office", "fabric"]));
    host.netpipe("check").status(0);
}

#[test]
fn files_and_the_provider_have_the_same_defaults() {
    if !needs("nftables") {
        return;
    }
    let host = start_host();
    let first = "acme: {vlan: 10}, old: {bridge: br0, vlan: 20, subnet: 10.0.0.0/24}";
    run_file(&host, "apply", first).status(0);
    let second = "acme: {vlan: 10}, old: {vlan: 20, subnet: 10.0.0.0/24}";
    run_file(&host, "apply", second).status(0);
    assert_network(&host, "acme", &json!(["netpipe0", "acme", "fabric"]));
    assert_network(&host, "old", &json!(["br0", null, null]));
    host.netpipe("export").stdout_has("carried-by: fabric");

    let up = "compose --project-name=shop up --network=shop --vlan=30 --address=db=auto";
    for _ in 0..2 {
        host.netpipe(format!("{up} net"))
            .status(0)
            .stdout_has("LINK=net:shop")
            .stdout_has("SUBNET=10.")
            .stdout_has("ADDRESS_DB=10.");
    }
    assert_network(&host, "shop", &json!(["netpipe0", "shop", "fabric"]));
    host.netpipe(format!("{up} --carried-by=trunk net")).status(0);
    assert_network(&host, "shop", &json!(["netpipe0", "shop", "trunk"]));
    host.netpipe("compose --project-name=shop down net").status(0);
    host.netpipe("network show shop").status(4);
}

#[test]
fn the_provider_keeps_an_existing_vlan_and_gives_a_new_one_a_tenant() {
    if !needs("nftables") {
        return;
    }
    let host = start_host();
    host.netpipe("network add office --vlan 10 --bridge br0 --tenant acme").status(0);
    host.netpipe("network add plain --vlan 20 --bridge br0 --subnet 10.0.0.0/24").status(0);

    for (name, options, expected) in [
        ("office", "--vlan=10", json!(["br0", "acme", "trunk"])),
        ("plain", "--vlan=20", json!(["br0", null, null])),
        ("shop", "--vlan=30 --bridge=br0", json!(["br0", "shop", "trunk"])),
    ] {
        let up = format!("compose --project-name={name} up --network={name} {options} net");
        for _ in 0..2 {
            host.netpipe(up.as_str()).status(0).stdout_has("BRIDGE=br0").stdout_has("SUBNET=10.");
        }
        assert_network(&host, name, &expected);
    }
}

#[test]
fn existing_vlan_network_needs_no_valid_tenant_name() {
    if !needs("nftables") {
        return;
    }
    let host = start_host();
    let name = "_lab";
    let add = format!("network add {name} --vlan 10");
    host.netpipe(add.as_str()).status(2).stderr_has("--tenant NAME");
    host.netpipe(format!("{add} --tenant acme")).status(0);
    host.netpipe(add.as_str()).status(0).stdout_has("there already");
    assert_network(&host, name, &json!(["netpipe0", "acme", "fabric"]));
}

#[test]
fn default_bridge_is_created_and_removed_with_its_port() {
    let host = Host::new();
    host.sh("ip link add eth1 type veth peer name far1");
    let before = host.snapshot();
    host.netpipe("bridge port add netpipe0 eth1 --dry-run").status(0).stdout_has("type bridge");
    host.netpipe("bridge port add netpipe0 none0").status(4);
    assert_eq!(host.snapshot(), before);

    host.netpipe("bridge port add netpipe0 eth1").status(0);
    host.sh("ip link del netpipe0");
    host.rewrite_store_values(|value| value.replace(r#""boot_id":""#, r#""boot_id":"0"#));
    host.netpipe("check --repair").status(0);
    assert!(host.sh("ip link show eth1").contains("master netpipe0"));

    host.netpipe("bridge port del netpipe0 eth1").status(0);
    assert!(!host.sh("ip -br link").contains("netpipe0"));
}
