//! The steps about tenants, NAT and published ports. Two tenants have the same subnet.

use fastrand::Rng;
use serde_json::json;

use super::choose;
use super::scene::CONTAINERS;
use super::step::{Action, Links, Step};

#[derive(Clone, Copy)]
pub struct Network {
    pub name: &'static str,
    /// Its tenant, or the bridge whose gateway the host is.
    pub segment: &'static str,
    /// Its subnet, without the last number.
    pub prefix: &'static str,
    options: &'static str,
}

/// The bridge with NAT.
const BRIDGE: &str = "br3";

pub const NETWORKS: [Network; 4] = [
    Network {
        name: "shop",
        segment: "acme",
        prefix: "10.5.0.",
        options: "--tenant acme --subnet fd05::/64",
    },
    Network {
        name: "blog",
        segment: "emca",
        prefix: "10.5.0.",
        options: "--tenant emca",
    },
    Network {
        name: "back",
        segment: "emca",
        prefix: "10.6.0.",
        options: "--tenant emca --internal",
    },
    Network {
        name: "out",
        segment: BRIDGE,
        prefix: "10.7.0.",
        options: "--nat --bridge br3",
    },
];

/// A bystander has the last.
pub const PORTS: [u16; 4] = [8080, 8081, 8082, 8083];

impl Network {
    pub fn add(self) -> String {
        let (name, options, prefix) = (self.name, self.options, self.prefix);
        format!("network add {name} {options} --subnet {prefix}0/24")
    }

    fn gateway(self) -> Links {
        match self.segment {
            BRIDGE => Links::of_host(BRIDGE),
            tenant => Links(tenant, Some(self.name)),
        }
    }
}

pub fn choose(random: &mut Rng) -> Step {
    let network = NETWORKS[[0, 0, 1, 1, 2, 3][random.usize(..6)]];
    let container = CONTAINERS[random.usize(..CONTAINERS.len())];
    let step = match random.u8(..24) {
        0..=2 => return outside(network, container, random),
        3 | 4 => return Step::netpipe("check --repair").in_parts(),
        5 => return Step::netpipe("gc").in_parts(),
        6 | 7 => return choose::without_engine(random),
        8..=12 => of_network(network, random),
        13 | 14 => apply(network, container, random),
        _ => attachment(network, container, random),
    };
    // A router takes many steps.
    let latest = [6, 12, 40][random.usize(..3)];
    step.may_fail(random, latest)
}

fn of_network(network: Network, random: &mut Rng) -> Step {
    let (Network { name, segment, .. }, gateway) = (network, network.gateway());
    match random.u8(..6) {
        0 | 1 => Step::netpipe(format!("network del {name}")).takes(gateway),
        2 => Step::netpipe("tenant del emca").takes(Links("emca", None)),
        _ => Step::netpipe(network.add()).gives(gateway, segment, &format!("{}1", network.prefix)),
    }
}

/// An address, which may be the gateway's, and perhaps a port.
fn wish(network: Network, random: &mut Rng) -> (String, Option<u16>) {
    let address = match random.u8(..8) {
        number @ 1..=5 => format!("{}{number}/24", network.prefix),
        _ => "auto".into(),
    };
    (address, PORTS.get(random.usize(..7)).copied())
}

fn attachment(network: Network, container: &'static str, random: &mut Rng) -> Step {
    let ifname = ["eth1", "eth2"][random.usize(..2)];
    let on = Links(container, Some(ifname));
    let (address, port) = wish(network, random);
    let attach = |more: &str| {
        let publish = port.map(|port| format!(" --publish {port}:80"));
        let (name, publish) = (network.name, publish.unwrap_or_default());
        let line = format!("attach netns:{container} net:{name} {address} -i {ifname}");
        Step::netpipe(format!("{line}{publish}{more}"))
            .gives(on, network.segment, &address)
            .publishes(port)
    };
    match random.u8(..7) {
        0..=2 => attach(""),
        3 | 4 => attach(" --replace").may_take([on]),
        _ => Step::netpipe(format!("detach netns:{container} {ifname}")).takes(on),
    }
}

fn apply(network: Network, container: &'static str, random: &mut Rng) -> Step {
    let (address, port) = wish(network, random);
    let Network { name, segment, .. } = network;
    let subnet = format!("{}0/24", network.prefix);
    let spec = match name {
        "shop" => json!({ "tenant": segment, "subnets": ["fd05::/64", subnet] }),
        "out" => json!({ "nat": true, "bridge": segment, "subnet": subnet }),
        _ => json!({ "tenant": segment, "internal": name == "back", "subnet": subnet }),
    };
    let publish = Vec::from_iter(port.map(|port| format!("{port}:80")));
    let link = format!("net:{name}");
    let file = json!({
        "version": 1, "name": "s", "networks": { name: spec },
        "attachments": {
            format!("netns:{container}"): { "link": link, "ifname": "top1", "address": address, "publish": publish },
        },
    });
    let (on, prunes) = (Links(container, Some("top1")), random.bool());
    let line = format!("apply -f -{}", if prunes { " --prune" } else { "" });
    let step = Step::new(Action::Netpipe(line, file.to_string()))
        .gives(on, segment, &address)
        .publishes(port)
        .may_take([on])
        .in_parts();
    match prunes {
        true => step
            .may_take(CONTAINERS.map(|name| Links(name, on.1)))
            .may_take(NETWORKS.map(Network::gateway)),
        false => step,
    }
}

fn outside(network: Network, container: &'static str, random: &mut Rng) -> Step {
    let router = format!("r=$(basename /run/netns/netpipe-{}-*)", network.segment);
    // The kernel would remove the links of a deleted namespace in the middle of another step.
    let links = r"ip -n $r -o link | sed -n 's/^[0-9]*: \([^:]*\)@.*/\1/p'";
    Step::new(match random.u8(..10) {
        0 | 1 => Action::Damage(format!(
            "{router}; for link in $({links}); do ip -n $r link del $link; done; ip netns del $r"
        )),
        2 | 3 => Action::Damage("nft flush ruleset".into()),
        4 => Action::Damage(format!("{router}; ip netns exec $r nft flush ruleset")),
        5 => Action::Damage(format!("{router}; ip -n $r link del uplink")),
        6 => Action::Damage(format!("ip link del {BRIDGE}")),
        7 => Action::Restart(container),
        8 => Action::Backup,
        _ => Action::Restore,
    })
}
