//! The names of attached containers, as the agent answers them by DNS (RFC 1035).
//!
//! All hosts that share a store know the same names. A name is that of the container, alone or before the
//! name of a network.

pub mod docker;
mod wire;

pub use wire::{
    Asker, Reply, answer, failure, for_ipv4, has_records, is_probe, is_served, who_answers,
};

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use serde::Serialize;

use super::Context;
use super::context::links;
use crate::error::Result;
use crate::exec::resolver;
use crate::ops::context::agent;
use crate::registry::record::AttachmentRecord;
use crate::resolve::Starting;
use crate::spec::{IfName, NetworkSpec, Target};
use crate::sys::link::Link;

/// Whether this process answers them.
pub static ANSWERS: AtomicBool = AtomicBool::new(false);

/// The label that leaves a container its DNS servers, if it is `false`.
pub const LABEL: &str = "netpipe.dns";

/// An address of a container, with what it is called.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Named {
    pub name: String,
    pub network: Option<String>,
    pub address: IpAddr,
    pub host: String,
}

/// All names of a moment.
#[derive(Debug, Default)]
pub struct Names {
    by_name: BTreeMap<String, Vec<Named>>,
    by_address: BTreeMap<IpAddr, Named>,
    /// What this host's engines call networks, with netpipe's names. Another host may mean others by them.
    of_engines: BTreeSet<(String, String)>,
    /// The containers of this host in which Docker answers too.
    sandboxes: BTreeMap<IpAddr, Option<docker::Sandbox>>,
}

/// What a target is called; none of a process or a file.
fn name_of(target: &Target) -> Option<String> {
    let name = match target {
        Target::Container(name) | Target::Netns(name) => name.as_str(),
        Target::Cgroup(path) => path.rsplit('/').next()?,
        Target::Pid(_) | Target::Path(_) => return None,
    };
    Some(name.to_ascii_lowercase())
}

/// The engine's name for the network of an attachment, and netpipe's.
fn names_of_network(record: &AttachmentRecord) -> Option<(String, String)> {
    let (_, engines) = record.engine_network.as_ref()?.engine_and_name()?;
    let own = record.network.as_ref()?.as_str();
    Some((engines.to_ascii_lowercase(), own.to_ascii_lowercase()))
}

impl Names {
    /// Those of all hosts that share the store.
    pub fn read(ctx: &Context) -> Result<Self> {
        let all = ctx.registry()?.everything()?.attachments.records;
        let own = all.iter().filter(|record| record.owner.host == ctx.host);
        let mut names = Self {
            sandboxes: docker::sandboxes(ctx, &all),
            of_engines: own.filter_map(names_of_network).collect(),
            ..Self::default()
        };
        all.iter().for_each(|record| names.add(record));
        Ok(names)
    }

    fn add(&mut self, record: &AttachmentRecord) {
        if let Some(far) = record.far() {
            self.add_end(&far);
        }
        self.add_end(record);
    }

    fn add_end(&mut self, record: &AttachmentRecord) {
        let Some(name) = name_of(&record.owner.target) else {
            return;
        };
        let network = record.network.as_ref();
        let network = network.map(|network| network.to_string().to_ascii_lowercase());
        for address in record.own_addresses() {
            let named = Named {
                name: name.clone(),
                network: network.clone(),
                address: address.ip(),
                host: record.owner.host.clone(),
            };
            let known = self.by_address.entry(named.address);
            known.or_insert_with(|| named.clone());
            self.by_name.entry(name.clone()).or_default().push(named);
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &Named> {
        self.by_name.values().flatten()
    }

    pub fn of_address(&self, address: IpAddr) -> Option<&Named> {
        self.by_address.get(&address)
    }

    pub fn sandbox_of(&self, address: IpAddr) -> Option<&docker::Sandbox> {
        self.sandboxes.get(&address)?.as_ref()
    }

    /// Whether Docker had not yet told where the container with this address is.
    pub fn awaits_docker(&self, address: IpAddr) -> bool {
        self.sandboxes.get(&address) == Some(&None)
    }

    /// The addresses of a name, those first that are in the asker's own subnet; none if nobody is called
    /// so. Who has an address there is not told of those elsewhere: they may be out of reach.
    pub fn find(&self, name: &str, near: Option<IpNetwork>) -> Option<Vec<&Named>> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if let Some(all) = self.by_name.get(&name) {
            let is_near = |one: &&Named| near.is_some_and(|near| near.contains(one.address));
            let networks: Vec<_> = all.iter().filter(is_near).map(|one| &one.network).collect();
            // With the addresses of the other family there.
            let own = all.iter().filter(|one| networks.contains(&&one.network));
            let own: Vec<_> = own.collect();
            return Some(match own.is_empty() {
                true => all.iter().collect(),
                false => own,
            });
        }
        let (first, network) = name.split_once('.')?;
        let all = self.by_name.get(first)?;
        let within = |is_meant: &dyn Fn(&str) -> bool| {
            let is_in = |one: &&Named| one.network.as_deref().is_some_and(is_meant);
            Some(all.iter().filter(is_in).collect::<Vec<_>>()).filter(|found| !found.is_empty())
        };
        let is_engines = |own: &str| self.of_engines.contains(&(network.into(), own.into()));
        within(&is_engines).or_else(|| within(&|own| own == network))
    }
}

/// Whether a bridge is that of a container engine, which may want to answer there itself.
fn is_engines(name: &str) -> bool {
    let known = ["cni-", "docker", "podman", "virbr"];
    // Docker calls those of its networks by their ids.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    known.iter().any(|start| name.starts_with(start)) || name.strip_prefix("br-").is_some_and(is_id)
}

/// The addresses at which the agent answers: those of netpipe's bridges, and of others that containers
/// are attached to or that a network is on.
pub fn servers(ctx: &Context) -> Result<Vec<IpNetwork>> {
    let records = ctx.registry()?.attachments()?.records;
    let networks = ctx.registry()?.networks()?;
    let mut netlink = ctx.host_netlink()?;
    let all = links::list(&mut netlink)?;
    let is_used = |link: &&Link| {
        let name = link.name.as_str();
        let on = |spec: &NetworkSpec| {
            spec.bridge
                .as_ref()
                .is_some_and(|bridge| bridge.as_str() == name)
        };
        let is_named = || {
            records.iter().any(|one| one.link.as_str() == name)
                || networks.iter().any(|(_, spec)| on(spec))
        };
        link.is_bridge() && (links::is_marked(link) || !is_engines(name) && is_named())
    };
    let used: Vec<u32> = all.iter().filter(is_used).map(|link| link.index).collect();
    let held = links::addresses(&mut netlink)?.into_iter();
    let own = held.filter(|held| used.contains(&held.link) && !held.link_scope && !held.tentative);
    Ok(own.map(|held| held.ip).collect())
}

/// The host's own servers, without this one.
pub fn upstream(own: IpAddr) -> Vec<IpAddr> {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let mut all = resolver::servers(&text);
    all.retain(|server| *server != own);
    all
}

/// The addresses of a bridge; none of another link.
fn held_by(ctx: &Context, link: &IfName) -> Vec<IpNetwork> {
    let read = || {
        let mut netlink = ctx.host_netlink().ok()?;
        let bridge = links::find(&mut netlink, link).ok()?;
        let bridge = bridge.filter(Link::is_bridge)?.index;
        let held = links::addresses(&mut netlink).ok()?.into_iter();
        Some(
            held.filter(|held| held.link == bridge)
                .map(|held| held.ip)
                .collect(),
        )
    };
    read().unwrap_or_default()
}

/// The first of these that is in a subnet of an attachment.
fn near(record: &AttachmentRecord, servers: &[IpNetwork]) -> Option<IpAddr> {
    let own = record.own_addresses();
    let is_near = |server: &&IpNetwork| own.iter().any(|own| server.contains(own.ip()));
    servers.iter().find(is_near).map(IpNetwork::ip)
}

/// The server that an attachment reaches, if the agent answers there.
pub fn server_for(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    let server = near(record, &held_by(ctx, &record.link))?;
    await_answer(ctx, server);
    // A firewall or a VLAN may be in between, so the container itself has to ask.
    let place = ctx.place(&record.owner.target, None).ok()?;
    let is_reached = place.netns.run(|| is_served(server)).ok()?;
    is_reached.then_some(server)
}

/// How long a container's start waits for the agent to answer on a bridge that has just come into use.
const BEGINS: Duration = Duration::from_secs(1);

fn await_answer(ctx: &Context, server: IpAddr) {
    let end = Instant::now() + BEGINS;
    let is_meant = || servers(ctx).is_ok_and(|all| all.iter().any(|own| own.ip() == server));
    let says = || agent::status(&ctx.state_dir).is_ok_and(|status| status.dns);
    let answers = || ANSWERS.load(Ordering::Relaxed) || says();
    if who_answers(server).is_some() || !answers() || !is_meant() {
        return;
    }
    while Instant::now() < end && ctx.interrupt.pause(BEGINS / 50).is_ok() {
        if who_answers(server).is_some() {
            return;
        }
    }
    ctx.warn(format!("the agent does not answer DNS at {server}"));
}

/// Has a container that is just starting ask the agent first, unless it was given other servers.
pub fn prefer(ctx: &Context, starting: &Starting, records: &[&AttachmentRecord]) {
    let Some(file) = &starting.resolv_conf else {
        return;
    };
    let server = records.iter().find_map(|record| server_for(ctx, record));
    if let Some(server) = server
        && let Err(error) = resolver::prefer(file, server)
    {
        ctx.warn(format!("it does not ask {server} for names: {error}"));
    }
}

#[cfg(test)]
mod tests {
    use super::{Named, Names, is_engines};

    #[test]
    fn only_dockers_own_bridges_are_left_to_it() {
        for name in ["docker0", "br-0a1b2c3d4e5f", "podman1"] {
            assert!(is_engines(name), "{name}");
        }
        for name in ["br-lan", "br-tenant-blue", "br0"] {
            assert!(!is_engines(name), "{name}");
        }
    }

    fn names() -> Names {
        let mut names = Names::default();
        for (name, network, address) in [
            ("web", "lab", "10.0.0.5"),
            ("web", "br0.10", "10.1.0.5"),
            ("db", "lab", "fd00::6"),
        ] {
            let named = Named {
                name: name.into(),
                network: Some(network.into()),
                address: address.parse().unwrap(),
                host: "h1".into(),
            };
            names.by_name.entry(name.into()).or_default().push(named);
        }
        names.of_engines.insert(("lan".into(), "br0.10".into()));
        names
    }

    #[test]
    fn a_name_is_found_with_its_network_or_without() {
        let names = names();
        let found = |name: &str, near: Option<&str>| {
            let near = near.map(|near| near.parse().unwrap());
            let all = names.find(name, near)?;
            Some(
                all.iter()
                    .map(|one| one.address.to_string())
                    .collect::<Vec<_>>()
                    .join(" "),
            )
        };
        assert_eq!(found("Web.", None).unwrap(), "10.0.0.5 10.1.0.5");
        assert_eq!(found("web", Some("10.1.0.1/24")).unwrap(), "10.1.0.5");
        assert_eq!(
            found("web", Some("10.2.0.1/24")).unwrap(),
            "10.0.0.5 10.1.0.5"
        );
        assert_eq!(found("web.br0.10", None).unwrap(), "10.1.0.5");
        assert_eq!(found("web.lan", None).unwrap(), "10.1.0.5");
        assert_eq!(found("db.lab", None).unwrap(), "fd00::6");
        for unknown in ["nosuch", "web.nosuch", "db.lan", "example.com", ""] {
            assert_eq!(found(unknown, None), None, "{unknown}");
        }
    }
}
