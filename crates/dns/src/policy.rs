//! The outside names that a container's lists `out` let it resolve.

use std::net::IpAddr;

use crate::container::{Container, Link};
use crate::directory::Directory;
use crate::names::Names;
use netpipe_spec::access::Where;
use netpipe_spec::{OutList, TenantName};
use netpipe_tenants::access::wanted::Learnt;

/// A link with a list `out`, its own or its network's.
#[derive(Debug, Clone)]
pub struct Exit {
    pub tenant: TenantName,
    pub clients: Vec<IpAddr>,
    pub list: OutList,
    is_internal: bool,
}

/// The elements that let a link with these `clients` addresses reach the addresses of an answer.
pub fn to_learn(
    list: &OutList,
    clients: &[IpAddr],
    name: &str,
    addresses: &[IpAddr],
) -> Vec<Learnt> {
    let domains = Vec::from_iter(list.domains().filter(|domain| domain.covers(name)));
    let mut all = Vec::new();
    for &address in addresses {
        let is_alike = |client: &&IpAddr| client.is_ipv4() == address.is_ipv4();
        for &client in clients.iter().filter(is_alike) {
            all.extend(domains.iter().map(|&domain| Learnt {
                domain: domain.clone(),
                client,
                address,
            }));
        }
    }
    all
}

impl Exit {
    fn resolves(&self, name: &str) -> Resolves {
        if !self.list.restricts_names() || self.list.domains().any(|domain| domain.covers(name)) {
            Resolves::Yes
        } else if self.list.entries.iter().any(|entry| entry.to == Where::Lan) {
            Resolves::InLan
        } else {
            Resolves::No
        }
    }
}

/// Whether a name resolves, from the strictest answer to the most lenient.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resolves {
    No,
    /// Only if all its addresses are in `lan`.
    InLan,
    Yes,
}

/// The lists of all links of a container.
#[derive(Debug, Clone, Default)]
pub struct Policy {
    pub exits: Vec<Exit>,
    /// Whether a link without a list may lead outside.
    has_open_link: bool,
    /// The tenant whose exit the container's queries have to take.
    pub by_exit_of: Option<TenantName>,
}

fn has_exit(names: &Names) -> bool {
    names.networks.values().any(|it| it.exit.is_some())
}

impl Policy {
    pub fn of(directory: &Directory, container: &Container) -> Self {
        let mut policy = Self::default();
        for link in &container.links {
            policy.add(directory, link);
        }
        policy
    }

    /// The policy of the one link with an address, for a container whose namespace is not known yet.
    pub fn at(directory: &Directory, tenant: Option<&TenantName>, client: IpAddr) -> Self {
        let mut policy = Self::default();
        let names = directory.of(tenant);
        match names.and_then(|names| names.link_at(client)) {
            Some(link) => policy.add(directory, link),
            // A machine in a VLAN has no record.
            None => policy.by_exit_of = tenant.filter(|_| names.is_some_and(has_exit)).cloned(),
        }
        policy
    }

    fn add(&mut self, directory: &Directory, link: &Link) {
        let names = directory.of(link.tenant.as_ref());
        let network = names.and_then(|names| names.networks.get(link.network.as_ref()?));
        let is_internal = link.is_internal || network.is_some_and(|it| it.internal);
        if self.by_exit_of.is_none() && !is_internal && names.is_some_and(has_exit) {
            self.by_exit_of.clone_from(&link.tenant);
        }
        let list = (link.outbound.as_ref()).or_else(|| network?.outbound.as_ref());
        match link.tenant.as_ref().zip(list) {
            Some((tenant, list)) => self.exits.push(Exit {
                tenant: tenant.clone(),
                clients: link.addresses.iter().map(|own| own.ip()).collect(),
                list: list.clone(),
                is_internal,
            }),
            None => self.has_open_link |= !is_internal,
        }
    }

    /// `name` is in lower case. An internal link opens nothing that another link's list closes.
    pub fn resolves(&self, name: &str) -> Resolves {
        let best = |is_internal: bool| {
            let exits = self.exits.iter().filter(|it| it.is_internal == is_internal);
            exits.map(|exit| exit.resolves(name)).max()
        };
        let listed = best(false).or_else(|| best(true));
        listed
            .filter(|_| !self.has_open_link)
            .unwrap_or(Resolves::Yes)
    }

    /// Whether Docker's server is closed in the container, to the agent too.
    pub fn closes_docker(&self) -> bool {
        self.by_exit_of.is_some() || self.exits.iter().any(|exit| exit.list.restricts_names())
    }

    /// Whether the agent has to answer in the container, whatever `netpipe.dns` says.
    pub fn needs_agent(&self) -> bool {
        self.by_exit_of.is_some() || self.exits.iter().any(|exit| exit.list.needs_agent())
    }

    /// Whether the router may stop or note the queries that Docker's server sends from the container's address.
    pub fn judges_queries(&self) -> bool {
        let allows_all = |exit: &Exit| {
            let mut entries = exit.list.entries.iter();
            entries.any(|entry| entry.to == Where::Any && entry.ports.is_none())
        };
        !self.exits.iter().all(allows_all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A list that starts with `!` is that of an internal link.
    fn policy(lists: &[&str]) -> Policy {
        let exit = |list: &&str| Exit {
            tenant: "acme".parse().unwrap(),
            clients: vec![[10, 0, 0, 2].into(), "fd00::2".parse().unwrap()],
            list: list.trim_start_matches('!').parse().unwrap(),
            is_internal: list.starts_with('!'),
        };
        Policy {
            exits: lists.iter().map(exit).collect(),
            ..Policy::default()
        }
    }

    #[test]
    fn a_name_resolves_if_a_link_that_leads_outside_allows_it() {
        for (lists, wanted) in [
            (&[][..], Resolves::Yes),
            (&["none"], Resolves::No),
            (&["watch"], Resolves::Yes),
            (&["internet:443"], Resolves::Yes),
            (&["api.test:443"], Resolves::Yes),
            (&["*.api.test, 0.0.0.0/0"], Resolves::No),
            (&["lan:22"], Resolves::InLan),
            (&["none", "*.test"], Resolves::Yes),
            (&["none", "!any"], Resolves::No),
            (&["!none"], Resolves::No),
        ] {
            assert_eq!(policy(lists).resolves("api.test"), wanted, "{lists:?}");
        }
        let mut open = policy(&["none"]);
        open.has_open_link = true;
        assert_eq!(open.resolves("api.test"), Resolves::Yes);
    }

    #[test]
    fn an_address_is_learnt_for_each_entry_that_covers_the_name() {
        let exit = &policy(&["api.test:443, *.test:80, other.test"]).exits[0];
        let all = to_learn(
            &exit.list,
            &exit.clients,
            "api.test",
            &[[192, 0, 2, 7].into()],
        );
        let text = |it: &Learnt| format!("{} {} {}", it.domain, it.client, it.address);
        assert_eq!(
            Vec::from_iter(all.iter().map(text)),
            ["api.test 10.0.0.2 192.0.2.7", "*.test 10.0.0.2 192.0.2.7"]
        );
    }
}
