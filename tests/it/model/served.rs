//! Random steps for tenants, NAT and published ports. Two tenants have the same subnet.

use fastrand::Rng;
use serde_json::json;

use super::choose;
use super::scene::CONTAINERS;
use super::step::{LinkSelector, ModelAction, ModelStep};

#[derive(Clone, Copy)]
pub struct ModelNetwork {
    pub name: &'static str,
    /// Its tenant, or the bridge whose gateway the host is.
    pub segment: &'static str,
    /// The network's subnet, without the last byte.
    pub prefix: &'static str,
    options: &'static str,
}

/// The bridge with NAT.
const BRIDGE: &str = "br3";

pub const NETWORKS: [ModelNetwork; 4] = [
    ModelNetwork {
        name: "shop",
        segment: "acme",
        prefix: "10.5.0.",
        options: "--tenant acme --subnet fd05::/64",
    },
    ModelNetwork { name: "blog", segment: "emca", prefix: "10.5.0.", options: "--tenant emca" },
    ModelNetwork {
        name: "back",
        segment: "emca",
        prefix: "10.6.0.",
        options: "--tenant emca --internal",
    },
    ModelNetwork { name: "out", segment: BRIDGE, prefix: "10.7.0.", options: "--nat --bridge br3" },
];

/// A bystander has the last port.
pub const PORTS: [u16; 4] = [8080, 8081, 8082, 8083];

impl ModelNetwork {
    pub fn format_add_command(self) -> String {
        let (name, options, prefix) = (self.name, self.options, self.prefix);
        format!("network add {name} {options} --subnet {prefix}0/24")
    }

    fn gateway(self) -> LinkSelector {
        match self.segment {
            BRIDGE => LinkSelector::on_host(BRIDGE),
            tenant => LinkSelector(tenant, Some(self.name)),
        }
    }
}

pub fn random_step(random: &mut Rng) -> ModelStep {
    let network = NETWORKS[[0, 0, 1, 1, 2, 3][random.usize(..6)]];
    let container = CONTAINERS[random.usize(..CONTAINERS.len())];
    let step = match random.u8(..24) {
        0..=2 => return outside(network, container, random),
        3 | 4 => return ModelStep::netpipe("check --repair").non_atomic(),
        5 => return ModelStep::netpipe("gc").non_atomic(),
        6 | 7 => return choose::random_step_without_engine(random),
        8..=12 => of_network(network, random),
        13 | 14 => apply(network, container, random),
        _ => attachment(network, container, random),
    };
    // Creating a router takes many steps.
    let latest = [6, 12, 40][random.usize(..3)];
    step.with_random_fault(random, latest)
}

fn of_network(network: ModelNetwork, random: &mut Rng) -> ModelStep {
    let (ModelNetwork { name, segment, .. }, gateway) = (network, network.gateway());
    match random.u8(..6) {
        0 | 1 => ModelStep::netpipe(format!("network del {name}")).expect_address_removal(gateway),
        2 => {
            ModelStep::netpipe("tenant del emca").expect_address_removal(LinkSelector("emca", None))
        }
        _ => ModelStep::netpipe(network.format_add_command()).expect_address(
            gateway,
            segment,
            &format!("{}1", network.prefix),
        ),
    }
}

/// An address, which may be the gateway's, and perhaps a port.
fn wish(network: ModelNetwork, random: &mut Rng) -> (String, Option<u16>) {
    let address = match random.u8(..8) {
        number @ 1..=5 => format!("{}{number}/24", network.prefix),
        _ => "auto".into(),
    };
    (address, PORTS.get(random.usize(..7)).copied())
}

fn attachment(network: ModelNetwork, container: &'static str, random: &mut Rng) -> ModelStep {
    let ifname = ["eth1", "eth2"][random.usize(..2)];
    let on = LinkSelector(container, Some(ifname));
    let (address, port) = wish(network, random);
    let attach = |more: &str| {
        let publish = port.map(|port| format!(" --publish {port}:80"));
        let (name, publish) = (network.name, publish.unwrap_or_default());
        let line = format!("attach netns:{container} net:{name} {address} -i {ifname}");
        ModelStep::netpipe(format!("{line}{publish}{more}"))
            .expect_address(on, network.segment, &address)
            .expect_published_port(port)
    };
    match random.u8(..7) {
        0..=2 => attach(""),
        3 | 4 => attach(" --exact").allow_address_loss([on]),
        _ => ModelStep::netpipe(format!("detach netns:{container} {ifname}"))
            .expect_address_removal(on),
    }
}

fn apply(network: ModelNetwork, container: &'static str, random: &mut Rng) -> ModelStep {
    let (address, port) = wish(network, random);
    let ModelNetwork { name, segment, .. } = network;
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
    let (on, prunes) = (LinkSelector(container, Some("top1")), random.bool());
    let line = format!("apply -f -{}", if prunes { " --prune" } else { "" });
    let step = ModelStep::new(ModelAction::Netpipe(line, file.to_string()))
        .expect_address(on, segment, &address)
        .expect_published_port(port)
        .allow_address_loss([on])
        .non_atomic();
    if prunes {
        step.allow_address_loss(CONTAINERS.map(|name| LinkSelector(name, on.1)))
            .allow_address_loss(NETWORKS.map(ModelNetwork::gateway))
    } else {
        step
    }
}

fn outside(network: ModelNetwork, container: &'static str, random: &mut Rng) -> ModelStep {
    let router = format!("r=$(basename /run/netns/netpipe-{}-*)", network.segment);
    // The kernel would remove the links of a deleted namespace in the middle of another step.
    let links = r"ip -n $r -o link | sed -n 's/^[0-9]*: \([^:]*\)@.*/\1/p'";
    ModelStep::new(match random.u8(..10) {
        0 | 1 => ModelAction::Damage(format!(
            "{router}; for link in $({links}); do ip -n $r link del $link; done; ip netns del $r"
        )),
        2 | 3 => ModelAction::Damage("nft flush ruleset".into()),
        4 => ModelAction::Damage(format!("{router}; ip netns exec $r nft flush ruleset")),
        5 => ModelAction::Damage(format!("{router}; ip -n $r link del uplink")),
        6 => ModelAction::Damage(format!("ip link del {BRIDGE}")),
        7 => ModelAction::Restart(container),
        8 => ModelAction::Backup,
        _ => ModelAction::Restore,
    })
}
