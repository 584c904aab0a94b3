//! The names and addresses of attached containers, indexed both ways.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use serde::Serialize;

use super::docker::{Sandbox, Started};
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
    /// The attachments of this host.
    clients: Index<IpAddr, Client>,
    /// The containers of this host, once for each network that is not internal.
    outward: Index<Account, ()>,
    /// The addresses at which the agent answers, each with its bridge.
    pub servers: Vec<(IfName, IpNetwork)>,
}

/// The one that a question or a connection counts against. More addresses give nobody more of these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Account {
    Host,
    /// A container on one of this host's bridges, by the hash of its target.
    Container(u64),
    /// All other containers together.
    Elsewhere,
    /// All addresses that no attachment has.
    Stranger,
}

/// An attachment of this host, as one who asks.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Client {
    link: IfName,
    account: Account,
    is_internal: bool,
    /// As [`Sandbox::of`].
    docker: Option<Option<Sandbox>>,
    started: Option<Started>,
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
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let client = Client {
            link: record.link.clone(),
            account: Account::Container(hasher.hash_one(&record.owner.target)),
            is_internal: record.engine_network.as_ref().is_some_and(|it| it.internal),
            docker: Sandbox::of(record),
            started: Started::of(record),
        };
        if !client.is_internal {
            self.outward.edit(edit, &client.account, ());
        }
        for address in record.own_addresses() {
            self.clients.edit(edit, &address.ip(), client.clone());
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
    fn client_at(&self, address: IpAddr) -> Option<&Client> {
        let all = self.clients.0.get(&address)?.iter().filter(|client| {
            let mut servers = self.servers.iter();
            servers.any(|(bridge, server)| *bridge == client.link && server.contains(address))
        });
        all.max_by_key(|client| client.docker.is_some())
    }

    pub fn account(&self, address: IpAddr) -> Account {
        match self.client_at(address) {
            _ if self.servers.iter().any(|(_, own)| own.ip() == address) => Account::Host,
            Some(client) => client.account,
            None if self.by_address.0.contains_key(&address) => Account::Elsewhere,
            None => Account::Stranger,
        }
    }

    /// Whether the container with this address has only internal networks.
    pub fn is_internal(&self, address: IpAddr) -> bool {
        let client = self.client_at(address);
        client.is_some_and(|client| !self.outward.0.contains_key(&client.account))
    }

    pub(super) fn is_dockers(&self, address: IpAddr) -> bool {
        let client = self.client_at(address);
        client.is_some_and(|client| client.docker.is_some())
    }

    /// Where Docker's server answers for the container with this address.
    pub fn sandbox_of(&self, address: IpAddr) -> Option<Sandbox> {
        let client = self.client_at(address)?;
        let of_start = || client.started.as_ref()?.sandbox();
        client.docker.clone().unwrap_or_else(of_start)
    }

    /// The addresses of this host's containers that reach the agent on their bridge.
    pub fn clients(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.clients.0.keys().copied();
        all.filter(|address| self.client_at(*address).is_some())
    }

    /// Whether Docker has yet to report the sandbox of the container with this address.
    pub fn awaits_docker(&self, address: IpAddr) -> bool {
        self.is_dockers(address) && self.sandbox_of(address).is_none()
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
        // Names of containers and of networks may both have dots.
        let mut dots = name.match_indices('.');
        dots.find_map(|(at, _)| self.in_network(&name[..at], &name[at + 1..]))
    }

    fn in_network(&self, name: &str, network: &str) -> Option<Vec<&Named>> {
        let all = self.by_name.0.get(name)?.iter().map(Arc::as_ref);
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
        names.edit_one(Edit::Add, named("my.app", "br0.10", "10.1.0.7"));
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
        assert_eq!(found("my.app.br0.10", None).unwrap(), "10.1.0.7");
        assert_eq!(found("db.lab", None).unwrap(), "fd00::6");
        for unknown in ["nosuch", "web.nosuch", "db.lan", "example.com", ""] {
            assert_eq!(found(unknown, None), None, "{unknown}");
        }
    }
}
