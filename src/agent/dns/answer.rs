//! Answers one query, from the agent's own names, the host's /etc/hosts, or other servers.

use ipnetwork::IpNetwork;

use super::Server;
use super::forward::Client;
use super::serve::{At, Place};
use crate::agent::inbox::locked;
use crate::ops::dns::{self, Account, Asker, Message, Reply, View};

/// What is left to do for a query after a look at the names.
enum Next {
    Send(Vec<u8>),
    /// With the answer to give if the engine's server does not know the name.
    Forward(Client, Option<Vec<u8>>),
    /// Sends the answer, unless Docker has one in these subnets.
    Compare(Client, Vec<u8>, Vec<IpNetwork>),
}

impl Server {
    /// Answers containers and this host. Other machines on the segment have servers of their own, unless
    /// it is a tenant's.
    pub(super) async fn answer(&self, question: &[u8], asker: Asker, at: &At) -> Option<Vec<u8>> {
        self.names.follow_copy().await;
        // A container's start waits for the probe, and the names may not have that container yet.
        let is_admitted = matches!(at.place, Place::Container(_)) || dns::is_probe(question);
        if !is_admitted && !self.names.knows(at.tenant(), asker.address).await {
            return None;
        }
        let (client, own) = match self.look_up(question, asker, at)? {
            Next::Send(answer) => return Some(answer),
            Next::Forward(client, own) => (client, own),
            Next::Compare(client, own, subnets) => {
                let query = Message::parse(question)?;
                let told = self.others.dockers_in(&subnets, &query, &client).await;
                return told
                    .and_then(|it| query.fitted(&it, asker.by_tcp))
                    .or(Some(own));
            }
        };
        let query = Message::parse(question)?;
        let own = own.or_else(|| {
            let mut hosts = client.asks_host.then(|| locked(&self.hosts))?;
            hosts.follow();
            dns::from_hosts(&hosts, &query, asker)
        });
        let told = match own {
            Some(_) => self.others.known_to_docker(&query, &client).await,
            None => self.others.forward(&query, &client).await,
        };
        let told = told.and_then(|told| query.fitted(&told, asker.by_tcp));
        told.or(own).or_else(|| dns::failure(question))
    }

    fn look_up(&self, question: &[u8], asker: Asker, at: &At) -> Option<Next> {
        let (known, address) = (self.names.read(), asker.address);
        let names = known.of(at.tenant())?;
        let (account, container) = match at.place {
            Place::Container(cookie) => (Account::Container(cookie), Some(known.container(cookie))),
            _ => {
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
        };
        let view = match &container {
            Some(container) => View::of_container(&known, container),
            None => View::of_address(names, address, asker.server),
        };
        let view = view.without_dead(&known.liveness);
        // The host may name the agent as its server, which gives a tenant no names but its own.
        let reply = match account == Account::Host && self.others.is_tenants(question) {
            true => Reply::Forward,
            false => dns::answer(&view, question, asker),
        };
        let (own, rivals) = match reply {
            Reply::Answer(answer) => return Some(Next::Send(answer)),
            Reply::Nothing => return None,
            Reply::AfterDocker(answer) => (Some(answer), None),
            Reply::UnlessDocker(answer, subnets) => (None, Some((answer, subnets))),
            Reply::Forward => (None, None),
        };
        // A container's own server may be the agent, which then gets its own query back.
        let has_own_servers = container
            .as_ref()
            .is_some_and(dns::Container::has_own_servers)
            && !self.others.is_own(question);
        let is_internal = container.is_none() && names.is_internal(address);
        let client = Client {
            address,
            account,
            sandbox: container.as_ref().and_then(dns::Container::sandbox),
            server: view.bridge_server(),
            is_tenants: view.has_tenant(),
            asks_host: view.may_ask_host() && !is_internal && !has_own_servers,
        };
        Some(match rivals {
            Some((answer, subnets)) => Next::Compare(client, answer, subnets),
            None => Next::Forward(client, own),
        })
    }
}
