//! Finds the access lists on a path, and what they do with the traced connection and with its probes.

use std::net::{IpAddr, SocketAddr};

use serde::Serialize;

use super::end::End;
use super::published::behind;
use super::wiring::Wiring;
use super::{Stop, Walk, resolver};
use crate::access::State;
use crate::access::members::{AccessSubject, Peer, Zone};
use crate::access::probes::{self, Probe};
use netpipe_base::now;
use netpipe_context::Context;
use netpipe_dns::lookups;
use netpipe_host::dns::server::serves_dns;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::{Destination, NARROWED, Ports, Traffic};
use netpipe_spec::{Alias, Lists, Protocol, listed, shown};
use netpipe_sys::reach;
use netpipe_tenants::access::wanted::{Direction, LOOPBACK, Lan};
use netpipe_tenants::{access, mesh};

/// The most packets of a probe that passes, in both directions: a connection that is greeted and closed at once.
const OF_CONNECTION: u64 = 8;

/// A list that has no entry for the traced connection.
#[derive(Debug, Serialize)]
pub struct Unlisted {
    pub list: Direction,
    /// The container or service that has the list.
    pub of: String,
    pub host: String,
    pub state: State,
    /// The entry that would allow the connection.
    pub entry: String,
}

/// A container whose list judges the connection, with the ends and the traffic as that list sees them.
struct Gate<'a> {
    member: &'a AccessSubject,
    peer: Peer,
    ends: (IpAddr, IpAddr),
    traffic: Traffic,
}

impl Gate<'_> {
    fn state(&self) -> State {
        self.member.judges(&self.peer, self.traffic)
    }

    fn list(&self) -> String {
        let (member, direction) = (self.member, self.peer.direction());
        let record = &member.record;
        let (inbound, outbound) = (member.inbound.clone(), member.outbound.clone());
        let (own, now) = (record.lists().texts(), Lists { inbound, outbound }.texts());
        let (is_own, is_in_force) = match direction {
            Direction::In => (record.inbound.is_some(), own[0] == now[0]),
            Direction::Out => (record.outbound.is_some(), own[1] == now[1]),
        };
        let default = match record.network.as_ref().filter(|_| !is_in_force) {
            Some(_) if is_own => Some(format!(" ({NARROWED})")),
            network => network.map(|name| format!(" (the default of network `{name}`)")),
        };
        format!(
            "the list `{}` of `{}` on host `{}`{}",
            direction.word(),
            member.label,
            shown(member.host()),
            default.unwrap_or_default()
        )
    }

    fn other_end(&self) -> String {
        match &self.peer {
            Peer::Client(client) => format!("from `{}`", client.word()),
            Peer::Destination(to) => format!("to `{}`", listed(to.words())),
        }
    }

    fn lacks(&self) -> String {
        let what = match self.traffic {
            Traffic::Ping => "pings".to_owned(),
            port => format!("port {port}"),
        };
        let (list, other) = (self.list(), self.other_end());
        format!("{list} has no entry for {what} {other}")
    }

    /// The ports of the entries for the other end; none if an entry has all ports.
    fn ports(&self) -> Option<Vec<Ports>> {
        match &self.peer {
            Peer::Client(client) => {
                let entries = self.member.inbound.as_ref()?.naming(client);
                let each = entries.map(|it| (!it.ports.is_empty()).then(|| it.ports.clone()));
                Some(each.collect::<Option<Vec<_>>>()?.concat())
            }
            Peer::Destination(to) => {
                let entries = self.member.outbound.as_ref()?.naming(to);
                entries.map(|entry| entry.ports).collect()
            }
        }
    }

    /// With DNS names, the kernel allows addresses that the records do not show.
    fn has_dns_names(&self) -> bool {
        let mut domains = self.member.outbound.iter().flat_map(|list| list.domains());
        self.peer.direction() == Direction::Out && domains.next().is_some()
    }

    /// The facts that the outcome of the probes does not show.
    fn note(&self, has_passed: bool) -> Option<String> {
        let (list, other) = (self.list(), self.other_end());
        let is_named = matches!(&self.peer, Peer::Destination(to) if !to.names.is_empty());
        let ports = self.ports().filter(|ports| !ports.is_empty());
        match self.state() {
            State::Watched => Some(format!(
                "{}, and only `watch` lets that pass; the entry would be `{}`",
                self.lacks(),
                self.peer.entry(self.traffic)
            )),
            State::Denied if has_passed && !self.has_dns_names() => Some(format!(
                "{}, but the packets have passed; on that host, run: netpipe check --repair",
                self.lacks()
            )),
            _ if self.traffic == Traffic::Ping => ports.map(|ports| {
                let ports = listed(ports);
                format!("only pings were sent; {list} has only these ports {other}: {ports}")
            }),
            State::Allowed if is_named => {
                let is_refused = self.member.judges(&self.peer, Traffic::Lookup) == State::Denied;
                is_refused.then(|| format!("{list} allows the address, but not the name"))
            }
            _ => None,
        }
    }

    /// The probes that the list notes. A denied path gets only one kind of them.
    fn probes(&self, is_denied: bool) -> Vec<Probe> {
        let pings = (!is_denied && self.traffic != Traffic::Ping).then_some(Traffic::Ping);
        let probe = |traffic: Traffic| {
            let packets = match (self.member.judges(&self.peer, traffic), traffic) {
                (State::Allowed, _) => return None,
                (State::Watched, Traffic::Ping) => 2 * reach::SENT,
                (State::Watched, _) => OF_CONNECTION,
                (State::Denied, Traffic::Ping) => reach::SENT,
                // The router refuses an outbound connection at once.
                (State::Denied, _) if self.peer.direction() == Direction::Out => 1,
                (State::Denied, _) => reach::ASKED,
            };
            Some(Probe {
                tenant: self.member.tenant.clone(),
                from: self.ends.0,
                to: self.ends.1,
                traffic,
                packets,
                at: now(),
            })
        };
        let all = [self.traffic].into_iter().chain(pings);
        all.filter_map(probe).collect()
    }
}

/// The lists of a path in their order. There are two if it leaves a tenant and enters a published port.
#[derive(Default)]
pub(super) struct Gates<'a>(Vec<Gate<'a>>);

impl<'a> Gates<'a> {
    fn first(&self, state: State) -> Option<&Gate<'a>> {
        self.0.iter().find(|gate| gate.state() == state)
    }

    pub fn denial(&self) -> Option<Stop> {
        let gate = self.first(State::Denied)?;
        let entry = gate.peer.entry(gate.traffic);
        let hint = format!("to allow that, add this entry to the list: {entry}");
        let at = format!("router of {}", gate.member.tenant);
        Some(Stop::new(at, gate.lacks(), hint).apart())
    }

    /// Whether pings can test the path. An entry of `out` with a port allows none.
    pub fn pass_pings(&self) -> bool {
        let denies =
            |gate: &Gate<'_>| gate.member.judges(&gate.peer, Traffic::Ping) == State::Denied;
        !self.0.iter().any(denies)
    }

    /// The list that has stopped the connection, or else one that would without `watch`.
    pub fn unlisted(&self, has_passed: bool) -> Option<Unlisted> {
        let denying = self.first(State::Denied).filter(|_| !has_passed);
        let gate = denying.or_else(|| self.first(State::Watched))?;
        Some(Unlisted {
            list: gate.peer.direction(),
            of: gate.member.label.clone(),
            host: gate.member.host().to_owned(),
            state: gate.state(),
            entry: gate.peer.entry(gate.traffic),
        })
    }

    pub fn notes(&self, ctx: &Context, has_passed: bool) -> Vec<String> {
        let mut all = Vec::from_iter(self.0.iter().filter_map(|gate| gate.note(has_passed)));
        if !has_passed && self.0.iter().any(Gate::has_dns_names) && !serves_dns(ctx) {
            all.push(
                "netpipe's DNS is off, so the DNS names in a list `out` allow no address".into(),
            );
        }
        all
    }

    /// Writes down the probes, so that `denied` tells them from the containers' own traffic.
    pub fn remember_probes(&self, wiring: &Wiring<'_>) {
        let (mut all, is_denied) = (Vec::new(), self.first(State::Denied).is_some());
        for gate in &self.0 {
            all.extend(gate.probes(is_denied));
            if gate.state() == State::Denied {
                break;
            }
        }
        probes::add(wiring.ctx, all);
    }
}

impl<'a> Walk<'a> {
    /// `published` is the attachment and the address behind a port of this host, and `name` the DNS name that was
    /// traced.
    pub(super) fn gates(
        &self,
        published: Option<(&AttachmentRecord, SocketAddr)>,
        name: Option<&str>,
        port: Option<u16>,
    ) -> Gates<'a> {
        let (wiring, ip) = (self.wiring, self.address);
        let members = &wiring.members;
        if members.guarded_tenants().is_empty() {
            return Gates::default();
        }
        let leaving = self.from.leave(ip, self.to, wiring).ok();
        let Some((leaving, source)) = leaving.and_then(|it| it.source.map(|ip| (it, ip))) else {
            return Gates::default();
        };
        let traffic = port.map_or(Traffic::Ping, |port| Traffic::Port(Protocol::Tcp, port));
        let gate = |member: &'a AccessSubject, peer| Gate {
            member,
            peer,
            ends: (source, ip),
            traffic,
        };
        let (mut gates, lan) = (Vec::new(), access::lan().unwrap_or_default());
        if let Some(tenant) = self.to_router(&leaving).map(|own| own.tenant) {
            if wiring.served.with(tenant, ip).is_some() {
                let holder = members.at(tenant, ip).filter(|_| source != ip);
                gates.extend(holder.map(|it| gate(it, members.client(tenant, source))));
                return Gates(gates);
            }
            let looked_up = || {
                let mut links = lookups::read(&self.ctx.state_dir).into_iter();
                let own = links.find(|it| it.tenant == *tenant && it.clients.contains(&source));
                let names = own.and_then(|mut link| link.resolved.remove(&ip));
                Vec::from_iter(names.unwrap_or_default())
            };
            let to = Peer::Destination(Destination {
                address: Some(ip),
                names: name
                    .and_then(dns_name)
                    .map_or_else(looked_up, |name| vec![name]),
                is_lan: lan.contains(ip),
            });
            gates.extend(members.at(tenant, source).map(|it| gate(it, to)));
        }
        gates.extend(match published {
            Some((record, inner)) => self.at_own_port(record, source, inner, &lan),
            None => port.and_then(|port| self.at_other_hosts_port(port)),
        });
        Gates(gates)
    }

    fn at_own_port(
        &self,
        record: &AttachmentRecord,
        source: IpAddr,
        inner: SocketAddr,
        lan: &Lan,
    ) -> Option<Gate<'a>> {
        let wiring = self.wiring;
        let client = if !self.from.is_host {
            // The host masquerades its containers as its own end of the uplink.
            let [own, _] = names::uplink_ends(wiring.network_of(record)?.router?, inner.is_ipv6());
            own.ip()
        } else if source.is_loopback() {
            LOOPBACK.into()
        } else {
            source
        };
        let member = wiring.members.at(record.tenant.as_ref()?, inner.ip())?;
        Some(at_port(member, client, inner, lan))
    }

    /// The list behind a port that another host of the fabric publishes. That host sees this host as the client.
    fn at_other_hosts_port(&self, port: u16) -> Option<Gate<'a>> {
        let (wiring, ip) = (self.wiring, self.address);
        self.ctx.overlay()?;
        let mut hosts = mesh::hosts(self.ctx).ok()?.0.into_iter();
        let (host, (_, vtep)) = hosts.find(|(name, (_, vtep))| {
            *name != self.ctx.host && (vtep.address == ip || vtep.addresses.contains(&ip))
        })?;
        let client = wiring.host.leave(ip, None, wiring).ok()?.source?;
        let mut members = wiring.members.all.iter().filter(|it| it.host() == host);
        let outer = SocketAddr::new(ip, port);
        let (member, inner) = members.find_map(|it| Some((it, behind(&it.record, outer)?)))?;
        Some(at_port(member, client, inner, &Lan::new(vtep.subnets)))
    }
}

fn at_port<'a>(
    member: &'a AccessSubject,
    client: IpAddr,
    inner: SocketAddr,
    lan: &Lan,
) -> Gate<'a> {
    Gate {
        member,
        peer: Peer::outside(client, &Zone::all_of(lan, client)),
        ends: (client, inner.ip()),
        traffic: Traffic::Port(Protocol::Tcp, inner.port()),
    }
}

/// A name as a list `out` has it.
fn dns_name(name: &str) -> Option<Alias> {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    name.parse().ok().filter(|_| name.contains('.'))
}

/// Resolves a name that the source's list `out` names as the source itself would, because only the agent's answer
/// opens its addresses. The result is empty for other names.
pub(super) fn resolved(wiring: &Wiring<'_>, name: &str, from: &End) -> Vec<IpAddr> {
    let server = |name: &Alias| {
        wiring.records_of(from).find_map(|record| {
            let spec = &wiring.network_of(record)?.spec;
            let list = record.outbound_list(spec)?;
            let mut domains = list.domains();
            let is_listed = domains.any(|domain| domain.covers(name.as_str()));
            let own = record.own_addresses().first()?.ip();
            let mut gateways = spec.gateways.iter().copied();
            let gateway = gateways.find(|ip| ip.is_ipv4() == own.is_ipv4())?;
            is_listed.then_some(gateway)
        })
    };
    let Some((server, name)) = dns_name(name).and_then(|it| Some((server(&it)?, it))) else {
        return Vec::new();
    };
    resolver::resolve(from, &[server], name.as_str()).unwrap_or_default()
}
