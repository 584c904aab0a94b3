//! Combines the running containers with their usage between two samples.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use super::engines::EngineReport;
use super::spots::{Look, Spot, Spots, Used, Wiring};
use super::{Container, Interface, Load, Traffic, rate, rounded};
use crate::resolve::running::Shown;
use crate::sys::counters::{Counters, Flow};
use crate::sys::usage::Usage;

/// The running containers, the sources of their counters, and their attachments.
pub(super) struct Known {
    pub told: Vec<EngineReport>,
    /// Container names by id.
    pub names: HashMap<String, String>,
    pub wiring: Wiring,
    pub spots: Spots,
}

impl Known {
    pub fn name_of(&self, key: &str) -> Option<&String> {
        let other = || self.spots.get(key)?.target.as_ref();
        self.names.get(key).or_else(other)
    }

    /// All containers, sorted by name, including those and the namespaces that no engine lists.
    pub fn containers(&self, (before, look): (&Look, &Look), seconds: f64) -> Vec<Container> {
        let measured = |key: &str| Measured {
            now: look.all.get(key),
            before: before.all.get(key),
            seconds,
        };
        let mut containers = Vec::new();
        let mut listed = HashSet::new();
        for one in &self.told {
            for shown in &one.containers {
                listed.insert(&shown.id);
                let used = measured(&shown.id);
                let mut container = Container::of(&one.engine, shown.clone(), &used, &self.wiring);
                let spot = self.spots.get(&shown.id);
                container.group = spot.and_then(|spot| spot.group.clone());
                containers.push(container);
            }
        }
        let others = self
            .spots
            .values()
            .filter(|spot| !listed.contains(&spot.key));
        containers.extend(
            others.filter_map(|spot| Container::other(spot, &measured(&spot.key), &self.wiring)),
        );
        containers.sort_by(|one, other| one.target.cmp(&other.target));
        containers
    }
}

/// The usage of one container or namespace in two samples; none where it did not exist.
struct Measured<'a> {
    now: Option<&'a Used>,
    before: Option<&'a Used>,
    seconds: f64,
}

impl Measured<'_> {
    /// Whether the earlier counters were carried over from an older sample, and so give no rate.
    fn has_gap(&self) -> bool {
        self.before.is_some_and(|before| !before.is_close)
    }

    fn load(&self) -> Option<Load> {
        let now = self.now?.usage?;
        let mut before = self.before.and_then(|before| before.usage);
        if let Some(before) = before.as_mut().filter(|_| self.has_gap()) {
            before.disk = now.disk;
        }
        Some(Load::new(&now, before.as_ref(), self.seconds))
    }

    fn interfaces(&self, target: &str, wiring: &Wiring) -> Vec<Interface> {
        let before = self.before.filter(|_| !self.has_gap());
        let before = before.map_or(&[][..], |before| &before.counters);
        let now = self.now.map_or(&[][..], |now| &now.counters);
        let all = now.iter().map(|one| {
            let before = before.iter().find(|before| before.name == one.name);
            let attached = wiring.of(target, &one.name);
            let traffic =
                |of: fn(&Counters) -> Flow| Traffic::of(of(one), before.map(of), self.seconds);
            Interface {
                ifname: one.name.clone(),
                link: attached.map(|attached| attached.link.clone()),
                vlan: attached.and_then(|attached| attached.vlan.clone()),
                network: attached.and_then(|attached| attached.network.clone()),
                tenant: attached.and_then(|attached| attached.tenant.clone()),
                addresses: attached.map_or_else(Vec::new, |it| it.addresses.clone()),
                received: traffic(|one| one.received),
                sent: traffic(|one| one.sent),
            }
        });
        all.collect()
    }
}

impl Container {
    fn of(engine: &str, shown: Shown, used: &Measured<'_>, wiring: &Wiring) -> Self {
        let mut other_networks = shown.networks.clone();
        other_networks.retain(|network| !wiring.serves(&shown.name, network));
        Self {
            other_networks,
            interfaces: used.interfaces(&shown.name, wiring),
            ports: wiring.ports(&shown.name, shown.ports),
            target: shown.name,
            id: Some(shown.id),
            engine: Some(engine.to_owned()),
            state: shown.state,
            image: shown.image,
            command: shown.command,
            created: shown.created,
            engine_networks: shown.networks,
            labels: shown.labels,
            usage: used.load(),
            used: used.now.and_then(|now| now.usage),
            group: None,
        }
        .in_its_network()
    }

    /// Assigns the only interface that netpipe did not create to the engine's only other network.
    fn in_its_network(mut self) -> Self {
        let mut others = self.interfaces.iter_mut().filter(|one| one.link.is_none());
        if let (Some(only), None, [network]) =
            (others.next(), others.next(), &self.other_networks[..])
        {
            only.network = Some(network.clone());
        }
        self
    }

    /// A namespace, or a container that no engine lists.
    fn other(spot: &Spot, used: &Measured<'_>, wiring: &Wiring) -> Option<Self> {
        let target = spot.target.clone()?;
        Some(Self {
            interfaces: used.interfaces(&target, wiring),
            ports: wiring.ports(&target, Vec::new()),
            target,
            id: None,
            engine: None,
            state: "running".into(),
            image: String::new(),
            command: String::new(),
            created: 0,
            engine_networks: Vec::new(),
            other_networks: Vec::new(),
            labels: BTreeMap::new(),
            usage: used.load(),
            used: used.now.and_then(|now| now.usage),
            group: spot.group.clone(),
        })
    }

    pub fn has_id(&self, start: &str) -> bool {
        self.id.as_ref().is_some_and(|id| id.starts_with(start))
    }
}

impl Load {
    fn new(now: &Usage, before: Option<&Usage>, seconds: f64) -> Self {
        let cpu = before.map_or(Duration::ZERO, |before| now.cpu.saturating_sub(before.cpu));
        let moved = |used: &Usage| used.disk.read + used.disk.written;
        Self {
            cpu_percent: rounded(cpu.as_secs_f64() / seconds.max(0.001) * 100.0),
            cpu_seconds: now.cpu.as_secs_f64(),
            memory_bytes: now.memory.working_set(),
            memory_limit_bytes: now.memory.limit,
            disk_read_bytes: now.disk.read,
            disk_written_bytes: now.disk.written,
            disk_bytes_per_second: rate(moved(now), moved(before.unwrap_or(now)), seconds),
            tasks: now.tasks,
        }
    }
}
