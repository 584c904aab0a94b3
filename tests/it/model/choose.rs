//! Generates random steps. Names and addresses are few, so that steps collide.

use fastrand::Rng;
use serde_json::json;

use super::kernel::NIC;
use super::scene::{CONTAINERS, DOCKER_CONTAINERS};
use super::step::{LinkSelector, ModelAction, ModelStep};

/// A segment, with the network that may be registered for it.
#[derive(Clone, Copy)]
struct Segment {
    link: &'static str,
    network: &'static str,
    /// The segment's subnet, without the last byte.
    prefix: &'static str,
}

const SEGMENTS: [Segment; 3] = [
    Segment { link: "br0", network: "lab", prefix: "10.0.0." },
    Segment { link: "br1", network: "dmz", prefix: "10.1.0." },
    Segment { link: NIC, network: NIC, prefix: "192.168.7." },
];

/// The random parameters of one step, which uses those that it needs.
struct Choice {
    container: &'static str,
    segment: Segment,
    /// A segment that is a bridge.
    bridge: Segment,
    number: u8,
    /// For the variants of a step.
    coin: bool,
    is_six: bool,
}

pub fn random_step_without_engine(random: &mut Rng) -> ModelStep {
    let choice = Choice::new(random);
    match random.u8(..20) {
        0..=2 => choice.outside(random),
        3 => ModelStep::new([ModelAction::Backup, ModelAction::Restore][random.usize(..2)].clone()),
        4 | 5 => ModelStep::netpipe("check --repair").non_atomic(),
        6 => ModelStep::netpipe("gc").non_atomic(),
        _ => choice.command(random),
    }
}

/// `converge::random` does damage beside the agent.
pub fn random_step_with_docker(random: &mut Rng) -> ModelStep {
    let choice = Choice::new(random);
    match random.u8(..5) {
        0 | 1 => choice.docker(random),
        _ => choice.command(random),
    }
}

impl Choice {
    fn new(random: &mut Rng) -> Self {
        Self {
            container: CONTAINERS[random.usize(..CONTAINERS.len())],
            segment: SEGMENTS[[0, 0, 0, 1, 1, 2][random.usize(..6)]],
            bridge: SEGMENTS[[0, 0, 1][random.usize(..3)]],
            number: random.u8(1..=6),
            coin: random.bool(),
            is_six: random.u8(..6) == 0,
        }
    }

    fn ip(&self, segment: Segment) -> String {
        format!("{}{}", segment.prefix, self.number)
    }

    fn address(&self, segment: Segment) -> String {
        if self.is_six {
            format!("fd07::{}/64", self.number)
        } else {
            format!("{}/24", self.ip(segment))
        }
    }

    fn command(&self, random: &mut Rng) -> ModelStep {
        let step = match random.u8(..20) {
            0..=6 => self.attachment(random),
            7..=10 => self.of_host(random),
            11 | 12 => self.network(random),
            13 | 14 => self.apply(random),
            _ => self.plugin(random),
        };
        step.with_random_fault(random, 6)
    }

    fn attachment(&self, random: &mut Rng) -> ModelStep {
        let (container, Segment { link, network, .. }) = (self.container, self.segment);
        let ifname = ["eth1", "eth2"][random.usize(..2)];
        let on = LinkSelector(container, Some(ifname));
        let attach = |to: &str, address: &str, more: &str| {
            let line = format!("attach netns:{container} {to} {address} -i {ifname}{more}");
            ModelStep::netpipe(line).expect_address(on, link, address)
        };
        let address = self.address(self.segment);
        let net = if link == NIC { NIC.into() } else { format!("net:{network}") };
        match random.u8(..8) {
            0..=2 => attach(link, &address, ""),
            3 => attach(link, &address, " --exact").allow_address_loss([on]),
            4 => attach(&net, &address, " --reserved"),
            5 => attach(&net, "auto", ""),
            _ => ModelStep::netpipe(format!("detach netns:{container} {ifname}"))
                .expect_address_removal(on),
        }
    }

    fn of_host(&self, random: &mut Rng) -> ModelStep {
        let (bridge, address) = (self.bridge.link, self.address(self.bridge));
        let (on, tunnel) = (LinkSelector::on_host(bridge), LinkSelector::on_host("vx0"));
        let add_tunnel = "tunnel add vxlan vx0 --vni 7 --remote 192.168.7.9";
        let compose =
            |words: &str| ModelStep::netpipe(format!("compose --project-name=p {words} net"));
        let port = [LinkSelector::on_host(NIC), LinkSelector::on_host("br2")];
        match (random.u8(..9), self.coin) {
            // A named list replaces the earlier one.
            (0..=2, _) => ModelStep::netpipe(format!("bridge add {bridge} --address {address}"))
                .expect_address(on, bridge, &address)
                .allow_address_loss([on]),
            (3, _) => ModelStep::netpipe(format!("bridge del {bridge}")).expect_address_removal(on),
            (4, true) => ModelStep::netpipe(format!("{add_tunnel} --address {address}"))
                .expect_address(tunnel, "vx0", &address)
                .allow_address_loss([tunnel]),
            (4, false) => ModelStep::netpipe(format!("{add_tunnel} --bridge {bridge}")),
            (5, _) => ModelStep::netpipe("tunnel del vx0").expect_address_removal(tunnel),
            (6, _) => compose(&format!("up --bridge={bridge} --bridge-address={address}"))
                .expect_address(on, bridge, &address)
                .allow_address_loss(bridges()),
            (7, _) => compose("down").allow_address_loss(bridges()),
            (_, true) => ModelStep::netpipe(format!("bridge port add br2 {NIC} --take-address"))
                .expect_address(port[1], NIC, "192.168.7.2")
                .allow_address_loss(port),
            (_, false) => ModelStep::netpipe(format!("bridge port del br2 {NIC}"))
                .expect_address(port[0], NIC, "192.168.7.2")
                .allow_address_loss(port),
        }
    }

    fn network(&self, random: &mut Rng) -> ModelStep {
        let (Segment { link, network, prefix }, ip) = (self.segment, self.ip(self.segment));
        let bridge = if link == NIC { String::new() } else { format!("--bridge {link}") };
        let add = format!("network add {network} {bridge} --subnet {prefix}0/24");
        ModelStep::netpipe(match random.u8(..7) {
            0 | 1 => add,
            2 | 3 => format!("{add} --gateway {ip}"),
            4 => format!("network del {network}"),
            5 => format!("ip reserve {network} {ip}"),
            _ => format!("ip release {network} {ip}"),
        })
    }

    fn apply(&self, random: &mut Rng) -> ModelStep {
        let other = Self::new(random);
        let (bridge, container) = (self.bridge.link, self.container);
        let (own, address) = (self.address(self.bridge), other.address(self.bridge));
        let file = json!({
            "version": 1, "name": "t", "bridges": { bridge: { "address": own } },
            "attachments": {
                format!("netns:{container}"): [{ "link": bridge, "ifname": "top0", "address": address }],
            },
        });
        let on = LinkSelector(container, Some("top0"));
        let line = format!("apply -f -{}", if self.coin { " --prune" } else { "" });
        let step = ModelStep::new(ModelAction::Netpipe(line, file.to_string()))
            .expect_address(LinkSelector::on_host(bridge), bridge, &own)
            .expect_address(on, bridge, &address)
            .allow_address_loss([on])
            .non_atomic();
        let all = CONTAINERS.map(|name| LinkSelector(name, on.1));
        if self.coin { step.allow_address_loss(all).allow_address_loss(bridges()) } else { step }
    }

    fn plugin(&self, random: &mut Rng) -> ModelStep {
        let (name, Segment { link, network, prefix }) = (self.container, self.bridge);
        let (cni, ipam, podman) = (
            LinkSelector(name, Some("cni0")),
            LinkSelector(name, Some("ipam0")),
            LinkSelector(name, Some("pod0")),
        );
        let wish = if self.coin { self.ip(self.bridge) } else { "auto".into() };
        let ips = if self.coin { vec![wish.as_str()] } else { Vec::new() };
        // A runtime disconnects with the configuration that it connected with, so these have one network each.
        let whole = json!({
            "cniVersion": "1.0.0", "name": "whole", "type": "netpipe", "network": network,
            "args": { "cni": { "ips": ips } },
        });
        let (lab, wish_in_lab) = (SEGMENTS[0], wish.replace(prefix, SEGMENTS[0].prefix));
        let addresses_only = json!({
            "cniVersion": "1.0.0", "name": "addresses", "type": "bridge", "bridge": lab.link,
            "ipam": { "type": "netpipe", "network": lab.network },
            "args": { "cni": { "ips": if self.coin { vec![&wish_in_lab] } else { Vec::new() } } },
        });
        let of_podman = json!({
            "container_id": name, "container_name": format!("pod-{name}"),
            "network": {
                "name": "pod", "subnets": [{ "subnet": format!("{prefix}0/24") }], "options": { "bridge": link },
            },
            "network_options": { "interface_name": podman.1, "static_ips": ips },
        });
        match random.u8(..9) {
            0 | 1 => {
                ModelStep::new(ModelAction::Cni("ADD", cni, whole)).expect_address(cni, link, &wish)
            }
            2 => ModelStep::new(ModelAction::Cni("DEL", cni, whole)).expect_address_removal(cni),
            // The reference plugin leaves its link behind when it fails.
            3 | 4 => ModelStep::new(ModelAction::Cni("ADD", ipam, addresses_only))
                .expect_address(ipam, lab.link, &wish_in_lab)
                .non_atomic(),
            5 => ModelStep::new(ModelAction::Cni("DEL", ipam, addresses_only))
                .expect_address_removal(ipam)
                .non_atomic(),
            6 | 7 => ModelStep::new(ModelAction::Netavark("setup", name, of_podman))
                .expect_address(podman, link, &wish),
            _ => ModelStep::new(ModelAction::Netavark("teardown", name, of_podman))
                .expect_address_removal(podman),
        }
    }

    /// The hook, Docker's driver and its plugin for addresses.
    fn docker(&self, random: &mut Rng) -> ModelStep {
        let name = DOCKER_CONTAINERS[random.usize(..DOCKER_CONTAINERS.len())];
        let (all, lab) = (LinkSelector(name, None), SEGMENTS[0]);
        let wish = if self.coin { self.ip(lab) } else { "auto".into() };
        let docker = |line: String| ModelStep::new(ModelAction::Docker(name, line));
        let run = |options: &str, address: String| {
            let address = if self.coin { &address } else { "" };
            docker(format!("run -d --name {name} {options} {address} local/busybox"))
                .expect_address(all, lab.link, &wish)
                .allow_address_loss([all])
        };
        // The agent finishes each of these steps asynchronously.
        let step = match random.u8(..7) {
            0 | 1 => run(
                "--network none --device netpipe/net=lab",
                format!("--label netpipe.address={wish}/24"),
            ),
            2 | 3 => run("--network lab", format!("--ip {wish}")),
            4 => docker(format!("restart -t 2 {name}"))
                .expect_address(all, lab.link, "auto")
                .allow_address_loss([all]),
            _ => docker(format!("rm -f {name}")).expect_address_removal(all),
        };
        step.non_atomic()
    }

    fn outside(&self, random: &mut Rng) -> ModelStep {
        let (name, bridge) = (self.container, self.bridge.link);
        let ifname = ["eth1", "eth1", "eth2", "top0"][random.usize(..4)];
        ModelStep::new(match random.u8(..9) {
            0 => ModelAction::Damage(format!("ip -n {name} link del {ifname}")),
            1 => {
                ModelAction::Damage(format!("ip -n {name} address flush dev {ifname} scope global"))
            }
            2 => ModelAction::Damage(format!("ip -n {name} link set {ifname} down")),
            3 => ModelAction::Damage(format!("ip link del {bridge}")),
            4 | 5 => ModelAction::Damage(format!("ip address flush dev {bridge} scope global")),
            6 => ModelAction::Foreign(bridge, self.address(self.bridge)),
            _ => ModelAction::Restart(name),
        })
    }
}

fn bridges() -> [LinkSelector; 2] {
    ["br0", "br1"].map(LinkSelector::on_host)
}
