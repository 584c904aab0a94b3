//! Generates the containers and access lists from a seed. No I/O.

use std::net::IpAddr;

use fastrand::Rng;

/// One address of each family.
pub type DualStackIps = [IpAddr; 2];

/// Each server listens at these, by TCP and UDP.
pub const PORTS: [u16; 2] = [80, 81];

pub const NETWORKS: [&str; 2] = ["front", "back"];

/// Containers with the same role are replicas, and have it as an alias.
const ROLES: [&str; 3] = ["web", "api", "db"];

/// The last range has the published ports, which count in `out` but not in `in`.
const RANGES: &str = "80 81 80-81 81-90 80/udp 81/udp 70-80/udp 80-81/udp 8100-8199";

#[derive(Debug, Clone)]
pub struct ModelListEntry {
    pub ports: Vec<&'static str>,
    pub peers: Vec<String>,
}

#[derive(Debug, Clone)]
pub struct ModelAccessList {
    pub entries: Vec<ModelListEntry>,
    pub watch: bool,
}

#[derive(Debug, Clone, Default)]
pub struct ModelAccessLists {
    pub inbound: Option<ModelAccessList>,
    pub outbound: Option<ModelAccessList>,
}

#[derive(Debug, Clone)]
pub struct MatrixContainer {
    pub name: String,
    pub aliases: Vec<&'static str>,
    pub host: usize,
    pub network: usize,
    /// The requested addresses, later replaced by the actual ones.
    pub ips: DualStackIps,
    /// A port of its host, and the container's port behind it.
    pub published: (u16, u16),
    pub lists: ModelAccessLists,
}

#[derive(Debug, Clone)]
pub struct MatrixTenant {
    pub hosts: [DualStackIps; 3],
    pub guests: Vec<MatrixContainer>,
    /// The lists of each network.
    pub defaults: [ModelAccessLists; 2],
    /// The lists that replace `defaults` while the containers run.
    pub later: [ModelAccessLists; 2],
}

fn twins(texts: [String; 2]) -> DualStackIps {
    texts.map(|text| text.parse().unwrap())
}

pub fn network_subnets(network: usize) -> [String; 2] {
    [format!("10.7.{network}.0/24"), format!("fd00:7:{network}:7::/64")]
}

pub fn addresses_in_network(network: usize, last: usize) -> DualStackIps {
    twins([format!("10.7.{network}.{last}"), format!("fd00:7:{network}:7::{last}")])
}

/// The addresses that the router between the hosts has besides those in the hosts' subnets: public and private ones.
pub fn external_addresses() -> [DualStackIps; 2] {
    [["203.0.113.7", "2001:db8:ff::7"], ["192.168.77.7", "fd77::7"]]
        .map(|texts| twins(texts.map(String::from)))
}

impl MatrixContainer {
    /// The command that attaches the container as a namespace.
    pub fn format_attach_command(&self) -> String {
        let ([four, six], (outer, inner)) = (self.ips, self.published);
        format!(
            "netpipe attach netns:{} net:{} {four}/24,{six}/64 --alias {} \
             --publish {outer}:{inner} --publish {outer}:{inner}/udp{}",
            self.name,
            NETWORKS[self.network],
            self.aliases.join(" --alias "),
            self.lists.format_options(|key| format!("--{key} ")),
        )
    }
}

impl MatrixTenant {
    /// All addresses of the router between the hosts. In a host's subnet it has the first one.
    pub fn router_addresses(&self) -> Vec<DualStackIps> {
        let first = |ip| match ip {
            IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() & !0xff | 1).into()),
            IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() & !0xff | 1).into()),
        };
        let near = self.hosts.map(|host| host.map(first));
        [&near[..], &external_addresses()].concat()
    }

    pub fn generate(seed: u64, hosts: [DualStackIps; 3], containers: usize) -> Self {
        let mut random = Rng::with_seed(seed);
        let mut tenant = Self {
            hosts,
            guests: Vec::from_iter((0..containers).map(|nth| guest(nth, &mut random))),
            defaults: Default::default(),
            later: Default::default(),
        };
        let mut dealer = Dealer {
            decks: [Vec::new(), Vec::new()],
            peers: [tenant.clients(&mut random), tenant.destinations()],
            random,
        };
        for guest in &mut tenant.guests {
            guest.lists = dealer.lists(2);
        }
        tenant.defaults = [dealer.lists(3), dealer.lists(1)];
        tenant.later = [dealer.lists(3), dealer.lists(3)];
        tenant
    }

    fn clients(&self, random: &mut Rng) -> Vec<String> {
        let words = "any lan lan internet internet host host web api db team ghost net:front net:back \
                     10.7.0.0/24 fd00:7:1:7::/64 10.7.1.100/30 203.0.113.0/24 fd77::/16";
        let mut all = Vec::from_iter(words.split(' ').map(String::from));
        for family in 0..2 {
            let guest = random.choice(&self.guests).unwrap();
            all.extend([guest.name.clone(), guest.ips[family].to_string()]);
        }
        all
    }

    fn destinations(&self) -> Vec<String> {
        let words =
            "any lan lan internet internet 203.0.113.0/24 192.168.77.7 2001:db8:ff::/48 fd77::7";
        let mut all = Vec::from_iter(words.split(' ').map(String::from));
        all.extend(self.hosts[1].map(|ip| ip.to_string()));
        all
    }
}

fn guest(nth: usize, random: &mut Rng) -> MatrixContainer {
    let (role, network, last) = (ROLES[random.usize(..3)], random.usize(..2), 100 + nth);
    let others = (random.u8(..3) == 0).then_some("team");
    MatrixContainer {
        name: format!("{role}-{nth}"),
        aliases: [role].into_iter().chain(others).collect(),
        host: nth % 3,
        network,
        ips: addresses_in_network(network, last),
        published: (8100 + u16::try_from(nth).unwrap(), PORTS[random.usize(..2)]),
        lists: ModelAccessLists::default(),
    }
}

/// Deals the peers of each direction from a shuffled deck, so that a few lists have most kinds.
struct Dealer {
    random: Rng,
    peers: [Vec<String>; 2],
    decks: [Vec<String>; 2],
}

impl Dealer {
    /// Each direction gets a list with a probability of `cases` in 3.
    fn lists(&mut self, cases: u8) -> ModelAccessLists {
        let [inbound, outbound] =
            [0, 1].map(|direction| (self.random.u8(..3) < cases).then(|| self.list(direction)));
        ModelAccessLists { inbound, outbound }
    }

    fn list(&mut self, direction: usize) -> ModelAccessList {
        let length = [0, 1, 2, 2, 3, 3, 4][self.random.usize(..7)];
        let mut entries = Vec::from_iter((0..length).map(|_| self.entry(direction)));
        // After an entry with ports, one without is ambiguous.
        entries.sort_by_key(|entry| !entry.ports.is_empty());
        ModelAccessList { entries, watch: self.random.u8(..12) == 0 }
    }

    /// An entry of `out` has one destination and at most one range.
    fn entry(&mut self, direction: usize) -> ModelListEntry {
        let most = 2 - direction;
        let ranges = Vec::from_iter(RANGES.split(' '));
        let (ports, peers) = (self.random.usize(..=most), self.random.usize(1..=most));
        ModelListEntry {
            ports: self.random.choose_multiple(ranges, ports),
            peers: (0..peers).map(|_| self.peer(direction)).collect(),
        }
    }

    fn peer(&mut self, direction: usize) -> String {
        let deck = &mut self.decks[direction];
        if deck.is_empty() {
            deck.clone_from(&self.peers[direction]);
            self.random.shuffle(deck);
        }
        deck.pop().unwrap()
    }
}

impl ModelAccessList {
    fn text(&self, entry: fn(&ModelListEntry) -> String) -> String {
        let mut parts = Vec::from_iter(self.entries.iter().map(entry));
        parts.extend(self.watch.then(|| "watch".into()));
        if parts.is_empty() { "none".into() } else { parts.join(", ") }
    }
}

impl ModelAccessLists {
    /// Formats the lists as shell arguments. `option` builds each one's prefix from `in` or `out`.
    pub fn format_options(&self, option: fn(&str) -> String) -> String {
        let inbound = |ModelListEntry { ports, peers }: &ModelListEntry| {
            if ports.is_empty() {
                peers.join(" ")
            } else {
                format!("{} from {}", ports.join(" "), peers.join(" "))
            }
        };
        let outbound = |ModelListEntry { ports, peers }: &ModelListEntry| match ports.first() {
            Some(ports) if peers[0].contains(':') => format!("[{}]:{ports}", peers[0]),
            Some(ports) => format!("{}:{ports}", peers[0]),
            None => peers[0].clone(),
        };
        let both = [
            ("in", self.inbound.as_ref().map(|it| it.text(inbound))),
            ("out", self.outbound.as_ref().map(|it| it.text(outbound))),
        ];
        let words = both.map(|(key, text)| Some(format!(" {}'{}'", option(key), text?)));
        words.into_iter().flatten().collect()
    }
}
