//! The limit on tenants' new TCP connections. A closed one is not [counted](crate::router::limit), but stays in the
//! host's table of tracked connections for two minutes.
//!
//! Each tenant has a rate of its own. Above it, all tenants share a part of the table, so a tenant is slowed down only
//! when that part is full. A connection that repeats the ends of an earlier one takes that one's place in both.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::rules::{NAT_TABLE, branch, link, rule};
use netpipe_spec::IfName;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::{
    Element, Family, Field, NftChain, OpenTable, Set, Term, Transport, Type, Value, Verdict,
};
use netpipe_sys::netlink::KernelResult;

/// The chain that a new connection from an uplink passes, and the one that drops it.
pub(super) const CHAIN: &str = "rates";
pub const SHARED: &str = "shared";

/// The seconds for which a closed connection is tracked.
const CLOSED: u32 = 120;

/// How long a tenant's drops are remembered after the last.
pub const REMEMBERED: Duration = Duration::from_hours(24);

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Rates {
    /// The size of the host's table.
    pub size: u32,
    /// The uplinks of the tenants whose own limit is above the usual share.
    pub larger: BTreeMap<IfName, u32>,
}

impl Rates {
    /// The connections that a tenant may always open in two minutes, and at once.
    pub fn share(size: u32) -> u32 {
        size / 8
    }

    pub(super) fn parts(&self) -> ([NftChain; 2], Vec<Set>) {
        let (above, done) = (
            || Term::Verdict(Verdict::Goto(SHARED.into())),
            || Term::Verdict(Verdict::Return),
        );
        let mut rates = vec![rule!("only TCP" => Term::NotProtocol(Transport::Tcp as u8), done())];
        for (uplink, &burst) in &self.larger {
            let (from, per_minute) = (|| link(Source, uplink.as_str()), burst.div_ceil(2));
            rates.push(rule!("above the tenant's rate" => from(), Term::TooFast { per_minute, burst }, above()));
            rates.push(rule!("within the tenant's rate" => from(), done()));
        }
        let (usual, burst) = (
            Set::timed("rates", &[Type::Link], None),
            Self::share(self.size),
        );
        let uplink = || vec![Field::Link(Source)];
        let too_often = Term::TooOften {
            set: usual.name.clone(),
            key: uplink(),
            seconds: CLOSED,
            per_minute: burst.div_ceil(2),
            burst,
        };
        rates.push(rule!("above the tenant's rate" => too_often, above()));

        let (mut sets, mut shared) = (vec![usual, refused_set()], Vec::new());
        for (family, shares) in [(Family::V4, 3), (Family::V6, 2)] {
            let ends = [Source, Destination]
                .map(|end| [Field::Address(family, end), Field::Port(end)])
                .concat();
            let key = Vec::from_iter(ends.iter().map(|it| it.key_type()));
            let set = Set::timed(Set::name_for(SHARED, family), &key, Some(shares * burst));
            let tcp = Term::Protocol(Transport::Tcp as u8);
            shared.push(rule!("the table has room" => Term::IsFamily(family), tcp, Term::Renew(set.name.clone(), ends, CLOSED), done()));
            sets.push(set);
        }
        shared.push(rule!("for doctor" => Term::Note(refused_set().name, uplink(), REMEMBERED.as_secs() as u32)));
        shared.push(rule!("too many new connections" => Term::Drop));
        ([branch(CHAIN, rates), branch(SHARED, shared)], sets)
    }
}

fn refused_set() -> Set {
    Set::timed("refused", &[Type::Link], None)
}

/// The uplinks of the tenants that have lately been at a limit, each with the connections that the host has dropped.
pub fn refused() -> KernelResult<BTreeMap<String, u64>> {
    let read = OpenTable::open(NAT_TABLE)?.map(|mut table| table.read_counted(&refused_set()));
    let named = read
        .transpose()?
        .into_iter()
        .flatten()
        .filter_map(|it| match &it.key[..] {
            [Value::Link(name)] => Some((name.clone(), it.packets)),
            _ => None,
        });
    Ok(named.collect())
}

/// Notes a tenant whose router has dropped connections, because the router's counter ends with the router.
pub(crate) fn remember(uplink: &IfName) -> KernelResult<()> {
    let element = Element::new(refused_set().name, &[Value::Link(uplink.to_string())], &[]);
    OpenTable::open(NAT_TABLE)?.map_or(Ok(()), |table| {
        netpipe_exec::access::renew(table, &[element], &[], REMEMBERED)
    })
}
