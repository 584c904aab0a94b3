//! Generates random commands and edits of a Compose file. Names and addresses are few, so that each
//! file collides with the last.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

const SERVICES: [&str; 3] = ["web", "db", "cache"];

const MTU: &str = "--mtu 1400";

/// Only one link of a service has each of these.
const OPTIONS: [&str; 6] = [
    MTU,
    "--alias www",
    "--port-security",
    "--route 10.7.0.0/24",
    "--sysctl net.ipv4.tcp_syn_retries=3",
    "-i lan0",
];

const COMMANDS: [&str; 18] = [
    "try restart",
    "try restart SERVICE",
    "try restart netpipe",
    "try stop",
    "try stop SERVICE",
    "try stop; try start",
    "try stop; try start SERVICE",
    "try kill SERVICE",
    "try rm -sf SERVICE",
    "try rm -sf netpipe",
    "try run --rm -T SERVICE sleep 1",
    "try up -d",
    "try up -d --force-recreate",
    "try up -d --force-recreate SERVICE",
    "try up -d --scale SERVICE=2",
    "try down",
    "try stop netpipe SERVICE; here docker container prune -f",
    "restart_agent",
];

/// What the hooks name.
#[derive(Clone, Copy)]
pub enum HookTargets {
    Services,
    /// The first container of a service, by its name.
    Containers,
}

#[derive(Clone)]
pub enum ProjectStep {
    /// Holds the whole file, so that shrinking can drop any other step.
    Edit(RandomComposeFile),
    Command(String),
    UpAndCompare,
}

#[derive(Clone, Default, PartialEq)]
pub struct RandomComposeFile {
    replicas: BTreeMap<&'static str, usize>,
    hooks: Vec<DrawnHook>,
}

#[derive(Clone, PartialEq)]
enum DrawnHook {
    Attach(DrawnLink),
    Tunnel { bridge: u8, peers: BTreeSet<u8> },
}

#[derive(Clone, PartialEq)]
struct DrawnLink {
    service: &'static str,
    address: DrawnAddress,
    options: BTreeSet<&'static str>,
}

#[derive(Clone, Copy, PartialEq)]
enum DrawnAddress {
    /// Both networks have the same subnet.
    Assigned {
        network: &'static str,
    },
    Static {
        bridge: u8,
        host: u8,
        has_gateway: bool,
    },
}

impl DrawnAddress {
    fn draw(rng: &mut Rng) -> Self {
        match rng.u8(..5) {
            0 => Self::Assigned { network: "acme" },
            1 => Self::Assigned { network: "emca" },
            _ => Self::Static {
                bridge: rng.u8(1..=2),
                host: rng.u8(5..=6),
                has_gateway: rng.u8(..3) == 0,
            },
        }
    }

    fn to_link(self) -> String {
        match self {
            Self::Assigned { network } => format!("net:{network}"),
            Self::Static { bridge, .. } => format!("br{bridge}"),
        }
    }

    fn to_arguments(self) -> String {
        match self {
            Self::Assigned { network } => format!("net:{network}"),
            Self::Static { bridge, host, has_gateway } => {
                let gateway = has_gateway.then(|| format!("@10.{bridge}.0.1"));
                format!("br{bridge} 10.{bridge}.0.{host}/24{}", gateway.unwrap_or_default())
            }
        }
    }
}

impl DrawnLink {
    /// The resources that no other link of the file may use.
    fn list_claims(&self) -> Vec<String> {
        let service = self.service;
        let mut claims =
            Vec::from_iter(self.options.iter().map(|option| format!("{service} {option}")));
        match self.address {
            DrawnAddress::Assigned { .. } => claims.push(format!("{service} network")),
            DrawnAddress::Static { bridge, host, has_gateway } => {
                claims.push(format!("{service} br{bridge}"));
                claims.push(format!("br{bridge} {host}"));
                claims.extend(has_gateway.then(|| format!("{service} gateway")));
            }
        }
        claims
    }
}

impl DrawnHook {
    fn change(&mut self, rng: &mut Rng) {
        match self {
            Self::Attach(link) => match rng.u8(..5) {
                0 => link.service = rng.choice(SERVICES).unwrap(),
                1 | 2 => link.address = DrawnAddress::draw(rng),
                _ => link.options = draw_options(rng),
            },
            Self::Tunnel { bridge, .. } if rng.u8(..4) == 0 => *bridge = rng.u8(1..=2),
            Self::Tunnel { peers, .. } => *peers = draw_peers(rng),
        }
    }

    fn to_command(&self, targets: HookTargets) -> String {
        let mut words = Vec::new();
        match self {
            Self::Attach(link) => {
                words.push(match targets {
                    HookTargets::Services => format!("attach {}", link.service),
                    HookTargets::Containers => format!("attach shop-{}-1", link.service),
                });
                words.push(link.address.to_arguments());
                words.extend(link.options.iter().map(ToString::to_string));
            }
            Self::Tunnel { bridge, peers } => {
                words.push(format!("tunnel add vxlan wan --vni 7 --bridge br{bridge}"));
                words.extend(peers.iter().map(|peer| format!("--remote 192.0.2.{peer}")));
            }
        }
        words.join(" ")
    }
}

fn draw_options(rng: &mut Rng) -> BTreeSet<&'static str> {
    OPTIONS.into_iter().filter(|_| rng.u8(..4) == 0).collect()
}

fn draw_peers(rng: &mut Rng) -> BTreeSet<u8> {
    [rng.u8(7..=9), rng.u8(7..=9)].into()
}

impl RandomComposeFile {
    fn links(&self) -> impl Iterator<Item = &DrawnLink> {
        self.hooks.iter().filter_map(|hook| match hook {
            DrawnHook::Attach(link) => Some(link),
            DrawnHook::Tunnel { .. } => None,
        })
    }

    /// netpipe warns about a link whose MTU differs from its bridge's.
    fn has_one_mtu_for_each_bridge(&self) -> bool {
        let mut bridges = BTreeMap::new();
        self.links().all(|link| {
            let has_mtu = link.options.contains(MTU);
            *bridges.entry(link.address.to_link()).or_insert(has_mtu) == has_mtu
        })
    }

    /// Whether a fresh host must accept the file.
    fn is_valid(&self) -> bool {
        let fits_service = |link: &DrawnLink| match link.address {
            DrawnAddress::Assigned { .. } => self.replicas.contains_key(link.service),
            DrawnAddress::Static { .. } => self.replicas.get(link.service) == Some(&1),
        };
        let tunnels = self.hooks.len() - self.links().count();
        let mut seen = BTreeSet::new();

        !self.replicas.is_empty()
            && tunnels <= 1
            && self.has_one_mtu_for_each_bridge()
            && self.links().all(fits_service)
            && self.links().flat_map(DrawnLink::list_claims).all(|claim| seen.insert(claim))
    }

    fn add_hook(&mut self, rng: &mut Rng) {
        let hook = if rng.u8(..4) == 0 {
            DrawnHook::Tunnel { bridge: rng.u8(1..=2), peers: draw_peers(rng) }
        } else {
            let service = rng.choice(SERVICES).unwrap();
            self.replicas.entry(service).or_insert(1);
            DrawnHook::Attach(DrawnLink {
                service,
                address: DrawnAddress::draw(rng),
                options: draw_options(rng),
            })
        };
        self.hooks.insert(rng.usize(..=self.hooks.len()), hook);
    }

    fn change_anything(&mut self, rng: &mut Rng) {
        let service = rng.choice(SERVICES).unwrap();
        let Some(index) = rng.choice(0..self.hooks.len()) else {
            return self.add_hook(rng);
        };

        match rng.u8(..16) {
            0..=3 => self.add_hook(rng),
            4 => drop(self.hooks.remove(index)),
            5 => rng.shuffle(&mut self.hooks),
            6..=8 => {
                self.replicas.insert(service, rng.usize(1..=2));
            }
            9 => {
                self.replicas.remove(service);
                self.hooks.retain(
                    |hook| !matches!(hook, DrawnHook::Attach(link) if link.service == service),
                );
            }
            _ => self.hooks[index].change(rng),
        }
    }

    /// Repeats a random edit until it gives another valid file.
    fn edit(&mut self, rng: &mut Rng, change: fn(&mut Self, &mut Rng)) {
        loop {
            let mut edited = self.clone();
            change(&mut edited, rng);
            if edited != *self && edited.is_valid() {
                *self = edited;
                return;
            }
        }
    }

    pub fn count_links(&self, targets: HookTargets) -> usize {
        match targets {
            HookTargets::Services => self.links().map(|link| self.replicas[link.service]).sum(),
            HookTargets::Containers => self.links().count(),
        }
    }

    /// The step of tests/hooks/random.sh that writes the file.
    pub fn to_step(&self, targets: HookTargets) -> String {
        let services = self.replicas.iter().map(|(name, count)| format!("{name}={count}"));
        let mut arguments = vec![Vec::from_iter(services).join(" ")];
        arguments.extend(self.hooks.iter().map(|hook| hook.to_command(targets)));
        format!("edit '{}'", arguments.join("' '"))
    }
}

pub fn generate_random_steps(seed: u64, comparisons: usize) -> Vec<ProjectStep> {
    let rng = &mut Rng::with_seed(seed);
    let mut file = RandomComposeFile::default();
    for _ in 0..4 {
        file.edit(rng, RandomComposeFile::add_hook);
    }
    let mut steps = vec![ProjectStep::Edit(file.clone()), ProjectStep::Command("try up -d".into())];

    for _ in 0..comparisons {
        for _ in 0..rng.u8(2..=4) {
            if rng.bool() {
                for _ in 0..3 {
                    file.edit(rng, RandomComposeFile::change_anything);
                }
                steps.push(ProjectStep::Edit(file.clone()));
            } else {
                let service = rng.choice(file.replicas.keys()).unwrap();
                let command = rng.choice(COMMANDS).unwrap();
                steps.push(ProjectStep::Command(command.replace("SERVICE", service)));
            }
        }
        steps.push(ProjectStep::UpAndCompare);
    }
    steps
}
