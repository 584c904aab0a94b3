//! Answers one query, from netpipe's own names, the host's /etc/hosts, or other servers.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::Server;
use super::forward::Client;
use super::histories::hosts_domains;
use super::names::Known;
use super::outside::Outside;
use super::serve::{At, Place};
use crate::{Account, Asker, Container, Message, Names, Policy, Reply, Resolves, View, wire};
use netpipe_base::locked;
use netpipe_spec::TenantName;

/// What is left to do for a query after a look at the names.
enum Next {
    Send(Vec<u8>),
    /// With the answer to give if the engine's server does not know the name.
    Forward(Client, Option<Vec<u8>>),
    /// Sends the answer, unless Docker has one in these subnets.
    Compare(Client, Vec<u8>, Vec<IpNetwork>),
    /// Forwards the query if the client's lists `out` allow that.
    Judge(Outside),
}

impl Server {
    /// Answers containers and this host. Other machines on the segment have servers of their own, unless
    /// it is a tenant's.
    pub(super) async fn answer(&self, question: &[u8], asker: Asker, at: &At) -> Option<Vec<u8>> {
        self.names.follow_copy().await;
        // A container's start waits for the probe, and the names may not have that container yet.
        let is_admitted = matches!(at.place, Place::Container(_)) || crate::is_probe(question);
        if !is_admitted && !self.names.knows(at.tenant(), asker.address).await {
            return None;
        }
        let mut next = self.look_up(question, asker, at)?;
        if matches!(&next, Next::Judge(outside) if outside.resolves == Resolves::No) {
            // The name may be that of a new container, or in a new list.
            self.names.refresh().await;
            next = self.look_up(question, asker, at)?;
        }
        let query = || Message::parse(question);
        let answer = match next {
            Next::Send(answer) => Some(answer),
            Next::Forward(client, own) => self.ask_others(&query()?, asker, &client, own).await,
            Next::Judge(outside) => self.answer_outside(&outside, &query()?, asker).await,
            Next::Compare(client, own, subnets) => {
                let query = query()?;
                let told = self.others.dockers_in(&subnets, &query, &client).await;
                told.and_then(|it| query.fitted(&it, asker.by_tcp))
                    .or(Some(own))
            }
        };
        answer.or_else(|| crate::failure(question))
    }

    /// The answer of the host's /etc/hosts or of other servers. Only Docker's server comes before netpipe's `own`.
    pub(super) async fn ask_others(
        &self,
        query: &Message<'_>,
        asker: Asker,
        client: &Client,
        own: Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        let own = own.or_else(|| {
            client
                .asks_host
                .then(|| self.ask_hosts_file(query, asker))?
        });
        let told = match own {
            Some(_) => self.others.known_to_docker(query, client).await,
            None => self.others.forward(query, client).await,
        };
        let told = told.and_then(|told| query.fitted(&told, asker.by_tcp));
        told.or(own)
    }

    fn look_up(&self, question: &[u8], asker: Asker, at: &At) -> Option<Next> {
        let (known, address) = (self.names.read(), asker.address);
        let names = known.of(at.tenant())?;
        let (account, container) = identify(&known, names, address, at);
        let policy = match &container {
            Some(container) => Policy::of(&known, container),
            None => Policy::at(&known, at.tenant(), address),
        };
        let view = match &container {
            Some(container) => View::of_container(&known, container),
            None => View::of_address(names, address, asker.server),
        };
        let view = view
            .with_hosts(&known.liveness, &known.withheld)
            .with_owners(&known.owners);
        // The host may name netpipe as its server, which gives a tenant no names but its own.
        let reply = match account == Account::Host && self.others.is_tenants(question) {
            true => Reply::Forward,
            false => self.reply(&known, &view, container.as_ref(), question, asker),
        };
        let name = (!policy.exits.is_empty()).then(|| crate::name(question));
        if let Some(name) = name.as_ref().filter(|_| reply != Reply::Forward) {
            self.histories.note(&known, &policy, name, false);
        }
        let (own, rivals) = match reply {
            Reply::Answer(answer) => return Some(Next::Send(answer)),
            Reply::AfterDocker(answer) | Reply::UnlessDocker(answer, _)
                if policy.closes_docker() =>
            {
                return Some(Next::Send(answer));
            }
            // The missing record may have a list.
            Reply::Forward if known.lacks(at.tenant(), address) => {
                return crate::failure(question).map(Next::Send);
            }
            Reply::Nothing => return None,
            Reply::AfterDocker(answer) => (Some(answer), None),
            Reply::UnlessDocker(answer, subnets) => (None, Some((answer, subnets))),
            Reply::Forward => (None, None),
        };
        // A container's own server may be netpipe, which then gets its own query back.
        let has_own_servers = container.as_ref().is_some_and(Container::has_own_servers)
            && !self.others.is_own(question);
        let is_internal = container.is_none() && names.is_internal(address);
        let client = Client {
            address,
            account,
            sandbox: container.as_ref().and_then(Container::sandbox),
            server: view.bridge_server(),
            is_tenants: view.has_tenant(),
            asks_host: view.may_ask_host() && !is_internal && !has_own_servers,
            router: None,
        };
        let client = match &policy.by_exit_of {
            Some(tenant) => self.by_exit(tenant, &client, container.as_ref()),
            None => client,
        };
        Some(match (rivals, name.filter(|_| own.is_none())) {
            (Some((answer, subnets)), _) => Next::Compare(client, answer, subnets),
            (None, Some(name)) => {
                Next::Judge(Outside::new(policy, name, client, container.as_ref()))
            }
            (None, None) => Next::Forward(client, own),
        })
    }

    /// The server's own reply. For a reserved name, only the host's /etc/hosts and the client's engine have a say.
    fn reply(
        &self,
        known: &Known,
        view: &View<'_>,
        container: Option<&Container>,
        question: &[u8],
        asker: Asker,
    ) -> Reply {
        let (reply, name) = (crate::answer(view, question, asker), crate::name(question));
        let mut reserved = locked(&self.reserved);
        if reply != Reply::Forward {
            reserved.remember(view, &name);
            return match (reply, container.filter(|_| view.has_tenant())) {
                // An answer outside the client's networks is that of a public server.
                (Reply::AfterDocker(own), Some(it)) => Reply::UnlessDocker(own, it.subnets(true)),
                (reply, _) => reply,
            };
        }
        if !known.has_networks && reserved.may_have(&name) {
            return crate::failure(question).map_or(Reply::Nothing, Reply::Answer);
        }
        let Some(query) =
            Message::parse(question).filter(|_| reserved.has(view, &name, hosts_domains))
        else {
            return reply;
        };
        let own = view
            .may_ask_host()
            .then(|| self.ask_hosts_file(&query, asker));
        let own = own.flatten().unwrap_or_else(|| wire::absence(&query));
        // Docker knows a starting container's names before its record has them.
        let is_starting = known.starting > 0 && !name.starts_with("tasks.");
        let subnets = container.map(|it| it.subnets(is_starting));
        match subnets.filter(|all| !all.is_empty()) {
            Some(subnets) => Reply::UnlessDocker(own, subnets),
            None => Reply::Answer(own),
        }
    }

    fn ask_hosts_file(&self, query: &Message<'_>, asker: Asker) -> Option<Vec<u8>> {
        let mut hosts = locked(&self.hosts);
        hosts.follow();
        crate::from_hosts(&hosts, query, asker)
    }

    /// The same client, with only those servers that are asked from inside its tenant. An engine's server and a
    /// server on the host would pass the query on by the host's own route.
    fn by_exit(
        &self,
        tenant: &TenantName,
        client: &Client,
        container: Option<&Container>,
    ) -> Client {
        let router = locked(&self.routers).get(tenant).cloned();
        Client {
            sandbox: container.and_then(Container::own_servers),
            server: None,
            asks_host: client.asks_host && router.is_some(),
            router,
            ..client.clone()
        }
    }
}

/// The client's account, and its container if that is one of this host's.
fn identify(
    known: &Known,
    names: &Names,
    address: IpAddr,
    at: &At,
) -> (Account, Option<Container>) {
    if let Place::Container(cookie) = at.place {
        return (Account::Container(cookie), Some(known.container(cookie)));
    }
    let cookie = names.cookie_at(address, &known.joined);
    let container = cookie.map(|cookie| known.container(cookie));
    let container = container.filter(|it| it.has(at.tenant(), address));
    // Unless the network is routed, a neighbour can take the address of a container with other tenants.
    let is_proven = names
        .network_at(address)
        .is_some_and(|it| it.vlan.is_none() && !it.layer2);
    let container = container.map(|it| match is_proven {
        true => it,
        false => it.within(at.tenant()),
    });
    (names.account(address), container)
}
