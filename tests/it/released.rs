//! State that released builds stored is read completely. Each folder of `tests/released` has a
//! host's state directory, and the output of that commit's build for it.

use std::path::PathBuf;

use serde_json::Value;

use crate::checkout;
use crate::support::{Host, needs};

/// Removes the fields that come from the kernel's links, which no longer exist.
fn without_kernel(value: &mut Value) {
    for row in value.as_array_mut().unwrap() {
        let row = row.as_object_mut().unwrap();
        row.retain(|name, _| name != "kernel" && name != "peer_kernel");
        // A backend's state follows its link.
        if let Some(state) = row.get_mut("backend") {
            *state = Value::Null;
        }
        let backends = row.get_mut("backends").and_then(Value::as_array_mut);
        for backend in backends.into_iter().flatten() {
            backend["state"] = Value::Null;
        }
        // The state of a tunnel, and of a tenant's router, also follows its link.
        if row.get("state").is_some_and(|state| state == "missing") {
            let whole = if row.contains_key("router") { "up" } else { "active" };
            row.insert("state".into(), whole.into());
        }
    }
}

/// Leaves out the comment that names the schema, which this machine may have installed.
fn without_comment(file: &str) -> String {
    file.split_inclusive('\n').skip_while(|line| line.starts_with('#')).collect()
}

fn export(host: &Host) -> String {
    without_comment(&host.netpipe("export").status(0).out)
}

fn folder(commit: &str) -> PathBuf {
    let all = checkout::repo_root().join("tests/released");
    all.join(commit)
}

/// Asserts that a commit's state yields the same lists, export and keys as it did then. An export
/// includes foreign bridges, which have no record, so `bridges` creates them.
fn assert_whole(commit: &str, bridges: &[&str], lists: &[&str]) {
    let (host, folder) = (Host::new(), folder(commit));
    for bridge in bridges {
        host.netpipe(format!("bridge add {bridge}")).status(0);
    }
    let state = host.state_dir();
    host.sh(&format!(
        "rm -rf {0} && mkdir {0} && tar -xJf {1}/state.tar.xz -C {0}",
        state.display(),
        folder.display()
    ));
    let said = |file: &str| std::fs::read_to_string(folder.join(file)).unwrap();
    for command in lists {
        let mut now = host.netpipe(format!("{command} --json")).status(0).json();
        let then = said(&format!("{}.json", command.replace(' ', "-")));
        let mut then: Value = serde_json::from_str(&then).unwrap();
        without_kernel(&mut now);
        without_kernel(&mut then);
        // A tenant that was stored without a limit on connections has the default one.
        if *command == "tenant list" {
            for tenant in then.as_array_mut().unwrap() {
                let fields = tenant.as_object_mut().unwrap();
                fields.entry("max_connections").or_insert(16_384.into());
            }
        }
        // That release gave both addresses of a veth pair to one end.
        if commit == "3004e55" && *command == "ip list" {
            let mut rows = then.as_array_mut().unwrap().iter_mut();
            let far = rows.find(|row| row["address"] == "10.21.0.2").unwrap();
            far["owner"]["target"] = "netns:db".into();
        }
        // A later release may add fields, which are empty for what was stored before.
        for (row, before) in now.as_array_mut().unwrap().iter_mut().zip(then.as_array().unwrap()) {
            row.as_object_mut()
                .unwrap()
                .retain(|name, value| !value.is_null() || before.get(name).is_some());
        }
        assert_eq!(now, then, "{command}");
    }
    assert_eq!(export(&host), without_comment(&said("export.yaml")));
    host.netpipe(["kv", "get", "--prefix", "", "-w", "json"]).status(0).stdout(&said("kv.json"));
}

#[test]
fn state_of_release_3004e55_is_read_completely() {
    let bridges = ["br-shop --address 10.20.0.1/24 --mtu 1400", "br-c"];
    assert_whole("3004e55", &bridges, &["list", "ip list", "network list"]);
}

#[test]
fn state_of_release_47bf2135_is_read_completely() {
    let bridges = ["br0 --address 10.0.0.1/24 --mtu 1400", "br-port", "br9"];
    let lists = ["list", "ip list", "network list", "tunnel list"];
    assert_whole("47bf2135", &bridges, &lists);
}

#[test]
fn state_of_release_da17702c_is_read_completely() {
    let bridges = ["br0 --address 10.0.0.1/24 --mtu 1400", "br-port", "br9"];
    let lists = ["list", "ip list", "network list", "tunnel list", "tenant list"];
    assert_whole("da17702c", &bridges, &lists);
}

#[test]
fn state_of_release_0012020a_and_later_is_read_completely() {
    let bridges = ["br0 --address 10.0.0.1/24 --mtu 1400", "br-port", "br9"];
    let lists = ["list", "ip list", "network list", "tunnel list", "tenant list", "service list"];
    assert_whole("0012020a", &bridges, &lists);
    assert_whole("0ed9fc3d", &bridges, &lists);
    assert_whole("0a6f5ee0", &bridges, &lists);
    assert_whole("cace0272", &bridges, &lists);

    let bridges = ["br0 --address 10.0.0.1/24 --mtu 1450", "br-port", "br9"];
    assert_whole("a314548d", &bridges, &lists);
}

#[test]
fn trunks_and_a_gre_mesh_of_0a6f5ee0_are_restored() {
    assert_vlans_are_restored("0a6f5ee0", "eth0", "192.0.2.1", &["--repair"]);
}

#[test]
fn trunks_and_a_gre_mesh_of_cace0272_are_restored() {
    assert_vlans_are_restored("cace0272", "eth0", "192.0.2.1", &["--repair"]);
}

#[test]
fn trunks_a_gre_mesh_and_a_tenants_vlan_of_a314548d_are_restored() {
    if needs("nftables") {
        // As at a boot, the card comes before the container, whose port then gets the card's MTU.
        assert_vlans_are_restored(
            "a314548d",
            "up0",
            "192.0.2.10",
            &["--host --repair", "--repair"],
        );
    }
}

/// The uplink and its address are those of the host that has written the files.
fn assert_vlans_are_restored(commit: &str, uplink: &str, address: &str, repairs: &[&str]) {
    if !needs("gretap") || !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    host.sh(&format!(
        "tar -xJf {}/vlans.tar.xz -C {}",
        folder(commit).display(),
        host.directory().display()
    ));
    let said = |file: &str| std::fs::read_to_string(host.directory().join(file)).unwrap();
    host.netpipe(["kv", "get", "--prefix", "", "-w", "json"]).status(0).stdout(&said("kv.json"));

    host.add_container("web");
    host.add_container("shop");
    host.sh(&format!(
        "ip link add {uplink} up type veth peer name far0; ip link set far0 up
        ip address add {address}/24 dev {uplink}; ip link add trunk0 up type veth peer name far1"
    ));
    for options in repairs {
        host.netpipe(format!("check {options}")).status(0);
    }
    assert_eq!(export(&host), without_comment(&said("export.yaml")));
}

#[test]
fn migration_from_47bf2135_adds_only_bridge_address_entries() {
    let host = Host::new();
    let (state, folder) = (host.state_dir(), folder("47bf2135"));
    host.sh(&format!(
        "mkdir -p {0} && tar -xJf {1}/state.tar.xz -C {0}",
        state.display(),
        folder.display()
    ));
    let before = host.dump_store();
    for command in ["ip list", "bridge add br5 --address 10.5.0.1/24 --dry-run"] {
        host.netpipe(command).status(0);
        assert_eq!(host.dump_store(), before, "{command}");
    }
    // The first command that changes the store adds the entries.
    host.netpipe("ip reserve lan 10.0.0.1").status(0);
    let mut new = host.dump_store();
    assert!(before.iter().all(|pair| new.contains(pair)));
    new.retain(|pair| !before.contains(pair));
    let keys: Vec<_> = new.iter().map(|(key, _)| key.as_str()).collect();
    let expected = ["br0@/10.0.0.1/h1/br0", "lan/10.0.0.1"];
    assert_eq!(keys, expected.map(|it| format!("/netpipe/v1/addresses/{it}")));
}
