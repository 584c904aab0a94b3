//! Each kind of link, through each entry point that needs no daemon.
//!
//! The container's interface is `eth0`, like one of the host's. Older kernels look for that name in the wrong
//! namespace, so CI runs these tests under the kernels of servers.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::commands::batch::run_batch;
use crate::plugin::cni::FakeCniRuntime;
use crate::plugin::netavark::{build_request, run_plugin};
use crate::support::{ChildGuard, Container, Host, needs};

struct Kind {
    link: &'static str,
    /// Options of `attach`, with their values.
    options: &'static [(&'static str, &'static str)],
    /// pipework's words for the link, and those after the address. `None` if it lacks this kind.
    pipework: Option<(&'static str, &'static str)>,
    /// What `ip -d link` calls the container's interface.
    shown: &'static str,
    /// The link and options that attach the neighbour, if that is not done otherwise.
    neighbour: Option<&'static str>,
}

const PLAIN: Kind = Kind { link: "", options: &[], pipework: None, shown: "veth", neighbour: None };
const VLAN: &[(&str, &str)] = &[("vlan", "10")];

const KINDS: [Kind; 9] = [
    Kind { link: "br0", pipework: Some(("br0", "")), neighbour: Some("br0"), ..PLAIN },
    Kind {
        link: "br0",
        options: VLAN,
        pipework: Some(("br0", "@10")),
        neighbour: Some("br0 --vlan 10"),
        ..PLAIN
    },
    Kind { link: "ovs0", pipework: Some(("ovs0", "")), neighbour: Some("ovs0"), ..PLAIN },
    Kind {
        link: "eth0",
        pipework: Some(("eth0", "")),
        shown: "macvlan",
        neighbour: Some("eth0"),
        ..PLAIN
    },
    Kind {
        link: "eth0",
        options: VLAN,
        pipework: Some(("eth0", "@10")),
        shown: "macvlan",
        neighbour: Some("eth0 --vlan 10"),
    },
    Kind { link: "ipvlan:eth0", shown: "ipvlan", neighbour: Some("ipvlan:eth0"), ..PLAIN },
    Kind { link: "dummy", pipework: Some(("dummy", "")), shown: "dummy", ..PLAIN },
    Kind {
        link: "phys:eth1",
        pipework: Some(("--direct-phys eth1", "")),
        neighbour: Some("phys:wire1"),
        ..PLAIN
    },
    Kind { link: "veth:netns:red", options: &[("peer-address", "10.0.0.9/24")], ..PLAIN },
];

impl Kind {
    /// The arguments of `attach` that follow the target.
    fn arguments(&self) -> String {
        let options = self.options.iter().map(|(name, value)| format!(" --{name} {value}"));
        format!("{} 10.0.0.5/24 -i eth0{}", self.link, String::from_iter(options))
    }

    /// The link and the options as the keys of a file.
    fn keys(&self) -> Value {
        let options = self.options.iter().copied();
        options.chain([("link", self.link)]).collect()
    }

    #[track_caller]
    fn assert_works(&self, blue: &Container) {
        let link = blue.sh("ip -d link show eth0");
        assert!(link.contains(&format!("\n    {} ", self.shown)), "{link}");
        blue.sh("ip address show eth0 | grep 'inet 10.0.0.5/24'");
        let neighbour = if self.link == "dummy" { "10.0.0.5" } else { "10.0.0.9" };
        assert!(blue.eventually_reaches(neighbour));
    }

    fn assert_is_repaired(&self, host: &Host, blue: &Container) {
        self.assert_works(blue);
        host.netpipe("check").status(0);
        // Nobody can create a card again.
        blue.sh(if self.link == "phys:eth1" {
            "ip link set eth0 down"
        } else {
            "ip link del eth0"
        });
        host.netpipe("check --repair").status(0);
        self.assert_works(blue);
    }
}

/// Runs `test` for each kind on a new host, with the container `blue` and a neighbour at 10.0.0.9.
fn for_each_kind(test: impl Fn(&Kind, &Host, &Container)) {
    if !["vlan_filtering", "vlan", "macvlan", "ipvlan", "dummy"].into_iter().all(needs) {
        return;
    }
    for kind in &KINDS {
        eprintln!("{}", kind.arguments());
        let host = Host::new();
        let (blue, _red) = (host.add_container("blue"), host.add_container("red"));
        blue.sh("ip link set lo up");
        host.sh("set -e; for n in 0 1; do
            ip link add eth$n up type veth peer name wire$n; ip link set wire$n up; done");
        if kind.link == "ovs0" {
            host.start_ovs();
        }
        if let Some(link) = kind.neighbour {
            host.netpipe(format!("attach netns:red {link} 10.0.0.9/24 --no-probe")).status(0);
        }
        test(kind, &host, &blue);
    }
}

#[test]
fn attach() {
    for_each_kind(|kind, host, blue| {
        let before = host.snapshot();
        host.netpipe(format!("attach netns:blue {}", kind.arguments())).status(0);
        kind.assert_is_repaired(host, blue);
        host.netpipe("detach netns:blue").status(0);
        before.assert_same_kernel(&host.snapshot());
    });
}

#[test]
fn batch() {
    for_each_kind(|kind, host, blue| {
        run_batch(host, &format!("attach netns:blue {}", kind.arguments())).status(0);
        kind.assert_works(blue);
    });
}

#[test]
fn apply() {
    for_each_kind(|kind, host, blue| {
        let mut keys = kind.keys();
        keys["address"] = json!("10.0.0.5/24");
        keys["ifname"] = json!("eth0");
        let file = json!({ "version": 1, "attachments": { "netns:blue": [keys] } });
        host.command("apply -f -").stdin_text(&file.to_string()).run().status(0);
        kind.assert_works(blue);
    });
}

#[test]
fn pipework() {
    for_each_kind(|kind, host, blue| {
        if let Some((link, vlan)) = kind.pipework {
            host.netpipe(format!("pipework {link} -i eth0 netns:blue 10.0.0.5/24 {vlan}"))
                .status(0);
            kind.assert_works(blue);
        }
    });
}

#[test]
fn cni() {
    for_each_kind(|kind, host, blue| {
        let mut keys = kind.keys();
        keys["cniVersion"] = json!("1.0.0");
        keys["ipam"] = json!({ "type": "static", "addresses": [{ "address": "10.0.0.5/24" }] });
        let mut runtime = FakeCniRuntime::new(host, &keys);
        runtime.config["prevResult"] = runtime.add("web", blue);
        kind.assert_works(blue);
        runtime.run("CHECK", "web", &blue.netns_path()).status(0);
        runtime.run("DEL", "web", &blue.netns_path()).status(0);
        blue.sh("! ip link show eth0");
    });
}

#[test]
fn netavark() {
    for_each_kind(|kind, host, blue| {
        let network = json!({
            "name": "lan", "subnets": [{ "subnet": "10.0.0.0/24" }], "options": kind.keys(),
        });
        let request = build_request(&network, ("1f", "web"), &json!(["10.0.0.5"]));
        run_plugin(host, &format!("setup {}", blue.netns_path()), &request).status(0);
        kind.assert_works(blue);
        run_plugin(host, &format!("teardown {}", blue.netns_path()), &request).status(0);
        blue.sh("! ip link show eth0");
    });
}

#[test]
fn oci_hook() {
    for_each_kind(|kind, host, blue| {
        let spawn = || Command::new("sleep").arg("infinity").spawn().unwrap();
        let process = ChildGuard(blue.namespaces().run(spawn));
        let id = "a".repeat(64);
        let bundle = host.directory().join(&id);
        fs::create_dir(&bundle).unwrap();
        let description = json!({ "ID": id, "Name": "/web", "Config": { "Labels": {} } });
        fs::write(bundle.join("config.v2.json"), description.to_string()).unwrap();
        let config = json!({ "mounts": [{ "source": bundle.join("hostname") }] });
        fs::write(bundle.join("config.json"), config.to_string()).unwrap();

        let state = json!({
            "id": id, "pid": process.0.id(), "bundle": bundle,
            "annotations": { "netpipe.attach": kind.arguments() },
        });
        host.command("hook").stdin_text(&state.to_string()).run().status(0);
        kind.assert_works(blue);
    });
}

#[test]
fn a_name_that_the_container_has_is_still_refused() {
    for_each_kind(|kind, host, blue| {
        blue.sh("ip link add eth0 type bridge");
        let before = host.snapshot();
        let run = host.netpipe(format!("attach netns:blue {}", kind.arguments()));
        assert_ne!(run.code(), Some(0));
        run.stderr_has("`eth0`");
        before.assert_same(&host.snapshot());
    });
}
