//! The outside names that a container's lists `out` let it resolve.

use std::net::IpAddr;

use crate::container::{Container, Link};
use crate::directory::Directory;
use crate::names::Names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::{Domain, Where};
use netpipe_spec::{OutList, TenantName};
use netpipe_tenants::access::wanted::{Learnt, Told};

/// A link with a list `out`, its own or its network's.
#[derive(Debug, Clone)]
pub struct Exit {
    pub tenant: TenantName,
    pub clients: Vec<IpAddr>,
    pub list: OutList,
    is_internal: bool,
}

/// The host that a query for a service is about: `example.com` for `_http._tcp.example.com` (RFC 2782).
pub fn host_of(name: &str) -> &str {
    match Vec::from_iter(name.splitn(3, '.'))[..] {
        [service, "_tcp" | "_udp" | "_tls", host] if service.starts_with('_') => host,
        _ => name,
    }
}

pub fn covers(domain: &Domain, name: &str) -> bool {
    domain.covers(name) || domain.covers(host_of(name))
}

/// The elements that note for these domains what an answer has told a link with these `clients` addresses.
pub fn to_learn<'d>(
    domains: impl IntoIterator<Item = &'d Domain>,
    clients: &[IpAddr],
    told: &[Told],
) -> Vec<Learnt> {
    let mut all = Vec::new();
    for domain in domains {
        for told in told {
            let own = clients.iter().filter(|client| match told {
                Told::Address(address) => client.is_ipv4() == address.is_ipv4(),
                Told::Name(_) => clients.first() == Some(client),
            });
            all.extend(own.map(|&client| Learnt {
                domain: domain.clone(),
                client,
                told: told.clone(),
            }));
        }
    }
    all
}

impl Exit {
    fn resolves(&self, name: &str) -> Resolves {
        if !self.list.restricts_names() || self.list.domains().any(|domain| covers(domain, name)) {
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

    /// The policy that a link had before it was removed.
    pub fn of_ended(directory: &Directory, record: &AttachmentRecord) -> Self {
        let mut policy = Self::default();
        policy.add(directory, &Link::of(record));
        policy
    }

    fn add(&mut self, directory: &Directory, link: &Link) {
        let names = directory.of(link.tenant.as_ref());
        let network = names.and_then(|names| names.networks.get(link.network.as_ref()?));
        let is_internal = link.is_internal || network.is_some_and(|it| it.internal);
        if self.by_exit_of.is_none() && !is_internal && names.is_some_and(has_exit) {
            self.by_exit_of.clone_from(&link.tenant);
        }
        let list = OutList::over(
            link.outbound.as_ref(),
            network.and_then(|it| it.outbound.as_ref()),
        );
        match link.tenant.as_ref().zip(list) {
            Some((tenant, list)) => self.exits.push(Exit {
                tenant: tenant.clone(),
                clients: link.addresses.iter().map(|own| own.ip()).collect(),
                list,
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

    /// Whether a list lets names resolve only because it has `watch`.
    pub fn is_watched(&self) -> bool {
        self.exits.iter().any(|exit| exit.list.watch)
    }

    /// Whether Docker's server is closed in the container, to netpipe too.
    pub fn closes_docker(&self) -> bool {
        self.by_exit_of.is_some() || self.exits.iter().any(|exit| exit.list.restricts_names())
    }

    /// Whether netpipe has to answer in the container, whatever `netpipe.dns` says.
    pub fn needs_netpipe_dns(&self) -> bool {
        self.by_exit_of.is_some() || self.exits.iter().any(|exit| exit.list.needs_netpipe_dns())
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
        let (told, domains) = (Told::Address([192, 0, 2, 7].into()), exit.list.domains());
        let all = to_learn(
            domains.filter(|it| covers(it, "api.test")),
            &exit.clients,
            &[told],
        );
        let text = |it: &Learnt| format!("{} {}", it.domain, it.client);
        assert_eq!(
            Vec::from_iter(all.iter().map(text)),
            ["api.test 10.0.0.2", "*.test 10.0.0.2"]
        );
    }

    #[test]
    fn a_name_covers_the_queries_for_its_services() {
        let resolves = |name| policy(&["api.test:80"]).resolves(name) == Resolves::Yes;
        assert!(resolves("_http._tcp.api.test"));
        assert!(
            !["secret._tcp.api.test", "_a._b.api.test", "_http._tcp.test"]
                .into_iter()
                .any(resolves)
        );
    }
}
