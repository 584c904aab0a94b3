//! Answers a query for an outside name from a container that has a list `out`.

use std::net::IpAddr;

use super::Server;
use super::forward::Client;
use crate::policy::{covers, to_learn};
use crate::sandbox::Sandbox;
use crate::{Asker, Container, Message, Policy, Resolves, Subject, Verdict};
use netpipe_tenants::access::lan;
use netpipe_tenants::access::wanted::Told;

/// A query that netpipe has no own answer for.
pub(super) struct Outside {
    policy: Policy,
    /// In lower case; empty if no list could have it.
    name: String,
    pub(super) resolves: Resolves,
    /// The routes to try, in turn.
    routes: Vec<Client>,
}

impl Outside {
    pub(super) fn new(
        policy: Policy,
        name: String,
        client: Client,
        container: Option<&Container>,
    ) -> Self {
        // Docker's server asks the host's servers from the container's address, where the list would stop or note
        // each query. It comes first only for names that may be its own.
        let is_dockers = client.sandbox.as_ref().is_some_and(Sandbox::is_dockers);
        let is_outside = || {
            name.contains('.') && container.is_some_and(|it| it.recent_foreign_subnets().is_empty())
        };
        let direct = Client {
            sandbox: container.and_then(Container::own_servers),
            ..client.clone()
        };
        let routes = if policy.closes_docker() {
            vec![direct]
        } else if is_dockers && policy.judges_queries() && is_outside() {
            let mut inside = client;
            inside.asks_host = false;
            vec![direct, inside]
        } else {
            vec![client]
        };
        Self {
            resolves: policy.resolves(&name),
            policy,
            name,
            routes,
        }
    }
}

/// Whether there are addresses, and all are in `lan`.
fn is_lan(addresses: &[IpAddr]) -> bool {
    !addresses.is_empty() && lan().is_ok_and(|lan| addresses.iter().all(|ip| lan.contains(*ip)))
}

fn is_settled(answer: &[u8]) -> bool {
    Message::parse(answer).is_some_and(|answer| answer.verdict() > Verdict::Failed)
}

impl Server {
    /// The answer's addresses are in the router before the client has them.
    pub(super) async fn answer_outside(
        &self,
        outside: &Outside,
        query: &Message<'_>,
        asker: Asker,
    ) -> Option<Vec<u8>> {
        let Outside { policy, name, .. } = outside;
        let refuse = |may_exist: bool| {
            self.histories
                .note(&self.names.read(), policy, name, !may_exist);
            Some(crate::refusal(query, may_exist))
        };
        let (subject, mut resolves) = (crate::subject(query), outside.resolves);
        // For each list, the domains that cover the name, or whose answers have led the client to it.
        let mut domains = Vec::new();
        for exit in &policy.exits {
            let (own, others): (Vec<_>, Vec<_>) =
                exit.list.domains().partition(|it| covers(it, name));
            let asked = to_learn(others, &exit.clients, &[Told::Name(name.clone())]);
            let leading = self.learner.known(&exit.tenant, asked).await;
            resolves = if leading.is_empty() {
                resolves
            } else {
                Resolves::Yes
            };
            domains.push(Vec::from_iter(
                own.into_iter()
                    .cloned()
                    .chain(leading.into_iter().map(|it| it.domain)),
            ));
        }
        // A name in `lan` has other records too. musl would take "no such name" for its IPv4 address as well.
        let may_exist = !matches!(subject, Subject::Ipv4 | Subject::Reverse(_));
        match (resolves, subject) {
            (Resolves::Yes, _) | (Resolves::InLan, Subject::Ipv4 | Subject::Ipv6) => {}
            (Resolves::InLan, Subject::Reverse(address)) if is_lan(&[address]) => {}
            (Resolves::InLan, _) => return refuse(may_exist),
            (Resolves::No, _) => return refuse(false),
        }
        let mut answer: Option<Vec<u8>> = None;
        for client in &outside.routes {
            answer = self.ask_others(query, asker, client, None).await.or(answer);
            if answer.as_deref().is_some_and(is_settled) {
                break;
            }
        }
        let answer = answer?;
        let addresses = crate::addresses(&answer);
        // An empty answer stays as it is, because the name may have a LAN address of the other family.
        if resolves == Resolves::InLan && !addresses.is_empty() && !is_lan(&addresses) {
            return refuse(may_exist);
        }
        let targets = crate::wire::targets(&answer);
        // A client that asks only for a target keeps the right to.
        let led = (resolves != outside.resolves).then_some(name);
        let names = targets.iter().chain(led).cloned().map(Told::Name);
        let told = Vec::from_iter(addresses.iter().copied().map(Told::Address).chain(names));
        for (exit, domains) in policy.exits.iter().zip(&domains) {
            let learnt = to_learn(domains, &exit.clients, &told);
            self.learner.learn(&exit.tenant, learnt).await?;
        }
        let known = self.names.read();
        // A program may need a name to which it never connects.
        let is_needed =
            policy.is_watched() && Message::parse(&answer).is_some_and(|it| it.has_name());
        self.histories.note(&known, policy, name, is_needed);
        self.histories.edit(&known, policy, |it| {
            it.note_answer(name, &targets, &addresses);
        });
        Some(answer)
    }
}
