//! Records from another release, with an unknown field and without one that has a default.

use serde_json::Value;

use crate::support::Host;

/// Rewrites all records as another release would have written them.
fn rewritten(host: &Host) {
    host.rewrite_store_values(|value| {
        let Ok(Value::Object(mut record)) = serde_json::from_str(value) else {
            return value.to_owned();
        };
        record.insert("of_another_release".into(), 1.into());
        record.remove("announce");
        Value::Object(record).to_string()
    });
}

#[test]
fn records_of_another_release_can_be_changed_and_removed() {
    let host = Host::new();
    host.add_container("blue");
    host.add_container("red");
    host.sh("ip link add nic0 type veth peer name nic1");
    let before = host.snapshot();
    for line in [
        "bridge add br0 --address 10.0.0.1/24",
        "bridge port add br0 nic0",
        "network add lab --bridge br0 --subnet 10.0.0.0/24",
        "ip reserve lab 10.0.0.9",
        "attach netns:blue net:lab 10.0.0.5/24 -i eth1",
        "attach netns:blue net:lab 10.0.0.6/24 -i eth1",
        "attach netns:blue net:lab 10.0.0.9/24 -i eth1 --reserved",
        "attach netns:blue net:lab 10.0.0.7/24 -i eth1 --exact --host-ifname b0",
        "attach netns:red veth:netns:blue 10.9.0.1/30 --peer-address 10.9.0.2/30",
        "bridge add br0 --address 10.1.0.1/24",
        "check --repair",
        "detach netns:red",
        "detach netns:blue --all",
        "bridge port del br0 nic0",
        "ip release lab 10.0.0.9",
        "network del lab",
        "bridge del br0",
    ] {
        rewritten(&host);
        host.netpipe(line).status(0);
    }
    before.assert_same(&host.snapshot());
}
