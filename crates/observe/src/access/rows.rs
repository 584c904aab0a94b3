//! The rows of `netpipe denied`. Field names and values are those of `--json`, and are stable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;

use super::Survey;
use super::members::State;
use super::notes::{Notes, Other};
use super::seen::Seen;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_spec::access::Traffic;
use netpipe_spec::{Target, TenantName};
use netpipe_tenants::access::wanted::Direction;

/// The traffic from one client to one destination and port. Replicas and address families are added up.
#[derive(Debug, Serialize)]
pub struct Row {
    pub tenant: TenantName,
    pub from: String,
    pub to: String,
    /// `tcp`, `udp`, `icmp`, `dns` for the lookup of a name, or a protocol's number.
    pub protocol: String,
    pub port: Option<u16>,
    #[serde(skip)]
    pub traffic: Traffic,
    pub packets: u64,
    pub state: State,
    pub list: Direction,
    /// The container or service that has the list.
    pub of: String,
    /// The entry that would allow it.
    pub entry: String,
    /// The hosts that have noted it.
    pub hosts: BTreeSet<String>,
    pub from_addresses: BTreeSet<IpAddr>,
    pub to_addresses: BTreeSet<IpAddr>,
    /// The seconds since the last packet.
    pub age: Option<u64>,
    /// Whether the probes of `netpipe trace` explain all its packets.
    pub only_trace: bool,
    /// Whether the host has hidden the client's address, so that the entry would admit the whole internet.
    #[serde(rename = "masqueraded", skip_serializing_if = "std::ops::Not::not")]
    pub is_masqueraded: bool,
}

impl Row {
    /// The row that a pair belongs to, with nothing counted.
    fn of(seen: &Seen<'_>) -> Self {
        let (traffic, list) = (seen.pair.traffic, seen.peer.direction());
        let (own, other) = (seen.owner_name.clone(), seen.peer_name.clone());
        let (from, to) = match list {
            Direction::In => (other, own),
            Direction::Out => (own, other),
        };
        let (protocol, port) = match traffic {
            Traffic::Port(protocol, port) => (protocol.to_string(), Some(port)),
            Traffic::Ping => ("icmp".to_owned(), None),
            Traffic::Other(number) => (number.to_string(), None),
            Traffic::Lookup => ("dns".to_owned(), None),
        };
        Self {
            tenant: seen.pair.tenant.clone(),
            from,
            to,
            protocol,
            port,
            traffic,
            packets: 0,
            state: seen.state(),
            list,
            of: seen.owner_name.clone(),
            entry: seen.peer.entry(traffic),
            hosts: BTreeSet::new(),
            from_addresses: BTreeSet::new(),
            to_addresses: BTreeSet::new(),
            age: None,
            only_trace: true,
            is_masqueraded: seen.peer.is_behind_uplink(),
        }
    }

    fn count(&mut self, seen: &Seen<'_>) {
        let (from, to) = seen.addresses();
        self.packets = self.packets.saturating_add(seen.pair.packets);
        self.hosts.insert(seen.host.to_owned());
        self.from_addresses.insert(from);
        self.to_addresses.extend(to);
        self.age = self.age.into_iter().chain(seen.pair.age).min();
        self.only_trace &= seen.is_only_trace();
    }
}

impl Survey {
    /// The rows that this host's lists have denied to their tenants' current containers within so many seconds.
    pub(crate) fn denied_inside(ctx: &Context, seconds: u64) -> Result<Vec<Row>> {
        let mut notes = Notes::read(ctx)?;
        notes.pairs.retain(|it| {
            matches!(it.other, Other::Member(_)) && !it.is_watched && it.age < Some(seconds)
        });
        if notes.pairs.is_empty() {
            return Ok(Vec::new());
        }
        let survey = Self::of_host(ctx, notes)?;
        Ok(survey.add_up(|it| it.owner.and(it.client).is_some() && !it.is_only_trace()))
    }

    /// The rows in the order of their lists; with a target, those in which it is the client or the destination.
    pub fn rows(&self, target: Option<&Target>) -> Vec<Row> {
        self.add_up(|seen| target.is_none_or(|target| seen.involves(target)))
    }

    fn add_up(&self, counts: impl Fn(&Seen<'_>) -> bool) -> Vec<Row> {
        let mut rows = BTreeMap::new();
        for seen in self.seen() {
            if counts(&seen) {
                let row = Row::of(&seen);
                let list = (row.tenant.clone(), row.of.clone(), row.list);
                let key = (list, seen.peer_name.clone(), row.traffic, row.state);
                rows.entry(key).or_insert(row).count(&seen);
            }
        }
        rows.into_values().collect()
    }
}
