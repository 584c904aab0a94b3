//! The names and addresses of attached containers, indexed both ways.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use serde::Serialize;

use super::docker::Sandbox;
use crate::error::Result;
use crate::ops::Context;
use crate::registry::record::AttachmentRecord;
use crate::spec::{IfName, Target};

/// A container's address with its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Named {
    pub name: String,
    pub network: Option<String>,
    pub address: IpAddr,
    pub host: String,
}

/// The names of all hosts that share a store. Records are added and removed one by one.
#[derive(Debug, Default)]
pub struct Names {
    by_name: Index<String, Arc<Named>>,
    by_address: Index<IpAddr, Arc<Named>>,
    /// netpipe's networks by the names that this host's engines have for them. Another host may mean
    /// other networks by these names.
    of_engines: Index<String, String>,
    /// The containers on this host's Docker networks, each with its bridge. A container has no sandbox
    /// until Docker has told where it is.
    sandboxes: Index<IpAddr, (IfName, Option<Sandbox>)>,
    /// The addresses at which the agent answers, each with its bridge.
    pub servers: Vec<(IfName, IpNetwork)>,
}

/// A map with several values for a key; equal ones count each.
#[derive(Debug)]
struct Index<K, V>(BTreeMap<K, Vec<V>>);

impl<K, V> Default for Index<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Edit {
    Add,
    Remove,
}

impl<K: Ord + Clone, V: PartialEq> Index<K, V> {
    fn edit(&mut self, edit: Edit, key: &K, value: V) {
        let values = self.0.entry(key.clone()).or_default();
        match edit {
            Edit::Add => values.push(value),
            Edit::Remove => {
                if let Some(at) = values.iter().position(|one| *one == value) {
                    values.remove(at);
                }
            }
        }
        if values.is_empty() {
            self.0.remove(key);
        }
    }
}

/// A target's DNS name; none for a process or a file.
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
    /// Reads all attachments of the store.
    pub fn read(ctx: &Context) -> Result<Self> {
        let mut names = Self::default();
        for record in ctx.registry()?.everything()?.attachments.records {
            names.edit(Edit::Add, &record, &ctx.host);
        }
        Ok(names)
    }

    /// Adds or removes the names of an attachment; `host` is this host.
    pub fn edit(&mut self, edit: Edit, record: &AttachmentRecord, host: &str) {
        for end in record.far().iter().chain([record]) {
            let Some(name) = name_of(&end.owner.target) else {
                continue;
            };
            let network = end.network.as_ref();
            let network = network.map(|network| network.as_str().to_ascii_lowercase());
            for address in end.own_addresses() {
                let named = Named {
                    name: name.clone(),
                    network: network.clone(),
                    address: address.ip(),
                    host: end.owner.host.clone(),
                };
                self.edit_one(edit, named);
            }
        }
        if record.owner.host != host {
            return;
        }
        if let Some((engines, own)) = names_of_network(record) {
            self.of_engines.edit(edit, &engines, own);
        }
        if let Some(sandbox) = Sandbox::of(record) {
            for address in &record.addresses {
                let place = (record.link.clone(), sandbox.clone());
                self.sandboxes.edit(edit, &address.ip(), place);
            }
        }
    }

    pub(super) fn edit_one(&mut self, edit: Edit, named: Named) {
        let named = Arc::new(named);
        self.by_name.edit(edit, &named.name, Arc::clone(&named));
        self.by_address
            .edit(edit, &named.address, Arc::clone(&named));
    }

    pub fn all(&self) -> impl Iterator<Item = &Named> {
        self.by_name.0.values().flatten().map(Arc::as_ref)
    }

    /// Separate segments may have the same address: the first by host and name has it then.
    pub fn of_address(&self, address: IpAddr) -> Option<&Named> {
        let all = self.by_address.0.get(&address)?.iter().map(Arc::as_ref);
        all.min_by_key(|named| (&named.host, &named.name))
    }

    /// Only a container that reaches a server on its own bridge counts: on a bridge without an
    /// address, another container may have the same one.
    fn docker_at(&self, address: IpAddr) -> Option<&Option<Sandbox>> {
        let mut all = self.sandboxes.0.get(&address)?.iter();
        let found = all.rfind(|(link, _)| {
            let mut servers = self.servers.iter();
            servers.any(|(bridge, server)| bridge == link && server.contains(address))
        });
        found.map(|(_, sandbox)| sandbox)
    }

    pub fn sandbox_of(&self, address: IpAddr) -> Option<&Sandbox> {
        self.docker_at(address)?.as_ref()
    }

    /// Whether Docker has yet to report the sandbox of the container with this address.
    pub fn awaits_docker(&self, address: IpAddr) -> bool {
        self.docker_at(address) == Some(&None)
    }

    /// The addresses of a name; `None` if it is unknown. If the name has an address in the client's
    /// subnet, returns only that network's, because the others may be unreachable.
    pub fn find(&self, name: &str, near: Option<IpNetwork>) -> Option<Vec<&Named>> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let called = |name: &str| Some(self.by_name.0.get(name)?.iter().map(Arc::as_ref));
        if let Some(all) = called(&name) {
            let is_near = |one: &&Named| near.is_some_and(|near| near.contains(one.address));
            let networks: Vec<_> = all
                .clone()
                .filter(is_near)
                .map(|one| &one.network)
                .collect();
            // Matching by network includes the other address family.
            let own = |one: &&Named| networks.is_empty() || networks.contains(&&one.network);
            return Some(all.filter(own).collect());
        }
        let (first, network) = name.split_once('.')?;
        let all = called(first)?;
        let within = |is_meant: &dyn Fn(&String) -> bool| {
            let is_in = |one: &&Named| one.network.as_ref().is_some_and(is_meant);
            Some(all.clone().filter(is_in).collect::<Vec<_>>()).filter(|found| !found.is_empty())
        };
        let of_engine = self.of_engines.0.get(network);
        let is_engines = |own: &String| of_engine.is_some_and(|all| all.contains(own));
        within(&is_engines).or_else(|| within(&|own| own == network))
    }
}

#[cfg(test)]
mod tests {
    use super::{Edit, Named, Names};

    fn named(name: &str, network: &str, address: &str) -> Named {
        Named {
            name: name.into(),
            network: Some(network.into()),
            address: address.parse().unwrap(),
            host: "h1".into(),
        }
    }

    fn names() -> Names {
        let mut names = Names::default();
        names.edit_one(Edit::Add, named("web", "lab", "10.0.0.5"));
        names.edit_one(Edit::Add, named("web", "br0.10", "10.1.0.5"));
        names.edit_one(Edit::Add, named("db", "lab", "fd00::6"));
        let (engines, own) = ("lan".into(), "br0.10".into());
        names.of_engines.edit(Edit::Add, &engines, own);
        names
    }

    #[test]
    fn an_address_that_two_have_stays_with_the_one_that_is_left() {
        let mut names = names();
        let address = "10.0.0.5".parse().unwrap();
        names.edit_one(Edit::Add, named("app", "blue", "10.0.0.5"));
        assert_eq!(names.of_address(address).unwrap().name, "app");
        names.edit_one(Edit::Remove, named("app", "blue", "10.0.0.5"));
        assert_eq!(names.of_address(address).unwrap().name, "web");
        assert_eq!(names.find("app", None), None);
        names.edit_one(Edit::Remove, named("web", "lab", "10.0.0.5"));
        assert_eq!(names.of_address(address), None);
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
