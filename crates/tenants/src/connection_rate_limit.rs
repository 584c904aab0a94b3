//! The limit on tenants' new TCP connections. A closed one is not [counted](crate::router::connection_limit), but stays
//! in the host's table of tracked connections for two minutes.
//!
//! Each tenant has a rate of its own. Above it, all tenants share a part of the table, so a tenant is slowed down only
//! when that part is full. A connection that repeats the ends of an earlier one takes that one's place in both.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::nft::{NAT_TABLE, match_ifname, regular_chain, rule};
use netpipe_spec::IfName;
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NftChain, NftDataType, NftExpr, NftSet, NftValue, NftVerdict,
    OpenNftTable, SetElement, SetKeyField,
};
use netpipe_sys::netlink::KernelResult;

/// The chain that a new connection from an uplink passes, and the one that drops it.
pub(super) const RATE_LIMIT_CHAIN: &str = "rates";
pub const SHARED_QUOTA_CHAIN: &str = "shared";

/// The seconds for which a closed connection is tracked.
const CONNTRACK_TIME_WAIT_SECS: u32 = 120;

/// How long a tenant's drops are remembered after the last.
pub const DROP_HISTORY_TIMEOUT: Duration = Duration::from_hours(24);

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConntrackSizeAndTenantShares {
    /// The size of the host's table.
    pub size: u32,
    /// The uplinks of the tenants whose own limit is above the usual share.
    pub larger: BTreeMap<IfName, u32>,
}

impl ConntrackSizeAndTenantShares {
    /// The connections that a tenant may always open in two minutes, and at once.
    pub fn default_tenant_burst(size: u32) -> u32 {
        size / 8
    }

    pub(super) fn build_chains_and_sets(&self) -> ([NftChain; 2], Vec<NftSet>) {
        let above = || NftExpr::Verdict(NftVerdict::Goto(SHARED_QUOTA_CHAIN.into()));
        let done = || NftExpr::Verdict(NftVerdict::Return);
        let mut rates =
            vec![rule!("only TCP" => NftExpr::NotProtocol(L4Protocol::Tcp as u8), done())];
        for (uplink, &burst) in &self.larger {
            let from = || match_ifname(Source, uplink.as_str());
            let per_minute = burst.div_ceil(2);
            rates.push(rule!("above the tenant's rate" => from(), NftExpr::TooFast { per_minute, burst }, above()));
            rates.push(rule!("within the tenant's rate" => from(), done()));
        }
        let usual = NftSet::new_with_timeouts("rates", &[NftDataType::Link], None);
        let burst = Self::default_tenant_burst(self.size);
        let uplink = || vec![SetKeyField::Link(Source)];
        let too_often = NftExpr::TooOften {
            set: usual.name.clone(),
            key: uplink(),
            seconds: CONNTRACK_TIME_WAIT_SECS,
            per_minute: burst.div_ceil(2),
            burst,
        };
        rates.push(rule!("above the tenant's rate" => too_often, above()));

        let mut sets = vec![usual, drops_by_tenant_uplink_set()];
        let mut shared = Vec::new();
        for (family, shares) in [(IpFamily::V4, 3), (IpFamily::V6, 2)] {
            let ends = [Source, Destination]
                .map(|end| [SetKeyField::Address(family, end), SetKeyField::Port(end)])
                .concat();
            let key = Vec::from_iter(ends.iter().map(|it| it.key_type()));
            let set = NftSet::new_with_timeouts(
                NftSet::name_with_family_suffix(SHARED_QUOTA_CHAIN, family),
                &key,
                Some(shares * burst),
            );
            let tcp = NftExpr::Protocol(L4Protocol::Tcp as u8);
            shared.push(rule!("the table has room" => NftExpr::IsFamily(family), tcp, NftExpr::Renew(set.name.clone(), ends, CONNTRACK_TIME_WAIT_SECS), done()));
            sets.push(set);
        }
        shared.push(rule!("for doctor" => NftExpr::Note(drops_by_tenant_uplink_set().name, uplink(), DROP_HISTORY_TIMEOUT.as_secs() as u32)));
        shared.push(rule!("too many new connections" => NftExpr::Drop));
        (
            [
                regular_chain(RATE_LIMIT_CHAIN, rates),
                regular_chain(SHARED_QUOTA_CHAIN, shared),
            ],
            sets,
        )
    }
}

fn drops_by_tenant_uplink_set() -> NftSet {
    NftSet::new_with_timeouts("refused", &[NftDataType::Link], None)
}

/// The uplinks of the tenants that have lately been at a limit, each with the connections that the host has dropped.
pub fn read_drops_by_uplink() -> KernelResult<BTreeMap<String, u64>> {
    let read = OpenNftTable::open(NAT_TABLE)?
        .map(|mut table| table.read_element_counters(&drops_by_tenant_uplink_set()));
    let named = read
        .transpose()?
        .into_iter()
        .flatten()
        .filter_map(|it| match &it.key[..] {
            [NftValue::Link(name)] => Some((name.clone(), it.packets)),
            _ => None,
        });
    Ok(named.collect())
}

/// Notes a tenant whose router has dropped connections, because the router's counter ends with the router.
pub(crate) fn add_uplink_to_dropped_set(uplink: &IfName) -> KernelResult<()> {
    let element = SetElement::new(
        drops_by_tenant_uplink_set().name,
        &[NftValue::Link(uplink.to_string())],
        &[],
    );
    OpenNftTable::open(NAT_TABLE)?.map_or(Ok(()), |table| {
        netpipe_exec::access_lists::update_timed_set_elements(
            table,
            &[element],
            &[],
            DROP_HISTORY_TIMEOUT,
        )
    })
}
