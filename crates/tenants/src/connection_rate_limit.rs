//! Limits the rate of each tenant's new TCP connections, which stay in the host's conntrack table
//! for two minutes after closing and so could fill it without reaching the limit on open ones.
//!
//! A tenant's *burst* is how many it may open at once or within two minutes. Connections above that
//! use the *shared quota*, so a tenant is slowed down only when that is full. A connection with the
//! same addresses and ports as an earlier one reuses its entry, in the table and in the quota.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::nft::{NAT_TABLE, build_unhooked_chain, match_ifname, rule};
use netpipe_spec::IfName;
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NftChain, NftDataType, NftExpr, NftRule, NftSet, NftValue, NftVerdict,
    OpenNftTable, SetElement, SetKeyField,
};
use netpipe_sys::netlink::KernelResult;

pub(super) const RATE_LIMIT_CHAIN: &str = "rates";
pub const SHARED_QUOTA_CHAIN: &str = "shared";

/// How many seconds a closed TCP connection stays in the conntrack table.
const CONNTRACK_TIME_WAIT_SECS: u32 = 120;
const TIME_WAIT_MINUTES: u32 = CONNTRACK_TIME_WAIT_SECS / 60;

/// By default, a tenant may open as many connections at once as fill one of this many equal parts
/// of the conntrack table.
const BURSTS_PER_TABLE: u32 = 8;

/// The size of each family's shared quota, as a multiple of a tenant's default burst: three eighths
/// of the conntrack table for IPv4, and a quarter for IPv6.
const SHARED_QUOTA_IN_BURSTS: [(IpFamily, u32); 2] = [(IpFamily::V4, 3), (IpFamily::V6, 2)];

/// How long the host keeps a tenant's count of dropped connections after the last drop.
pub const DROP_HISTORY_TIMEOUT: Duration = Duration::from_hours(24);

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConnectionRateLimitInputs {
    /// The maximum number of entries in the host's conntrack table.
    pub size: u32,
    /// The connection limits that exceed the default burst, by the tenant's uplink. Such a limit is
    /// that tenant's burst.
    pub larger_limits: BTreeMap<IfName, u32>,
}

impl ConnectionRateLimitInputs {
    /// Returns how many connections a tenant may always open within two minutes, or in one burst,
    /// given the conntrack table's `size`.
    pub fn default_connection_burst_per_tenant(size: u32) -> u32 {
        size / BURSTS_PER_TABLE
    }

    pub(super) fn build_chains_and_sets(&self) -> ([NftChain; 2], Vec<NftSet>) {
        let default_burst = Self::default_connection_burst_per_tenant(self.size);
        let default_rate_set = NftSet::new_with_timeouts("rates", &[NftDataType::Link], None);
        let rate_rules = self.build_rate_rules(&default_rate_set, default_burst);
        let (shared_rules, shared_sets) = build_shared_quota_rules_and_sets(default_burst);

        let chains = [
            build_unhooked_chain(RATE_LIMIT_CHAIN, rate_rules),
            build_unhooked_chain(SHARED_QUOTA_CHAIN, shared_rules),
        ];
        let mut sets = vec![default_rate_set, drops_by_tenant_uplink_set()];
        sets.extend(shared_sets);
        (chains, sets)
    }

    fn build_rate_rules(&self, default_rate_set: &NftSet, default_burst: u32) -> Vec<NftRule> {
        let goto_shared_quota = || NftExpr::Verdict(NftVerdict::Goto(SHARED_QUOTA_CHAIN.into()));
        let mut rules = vec![
            rule!("only TCP" => NftExpr::NotProtocol(L4Protocol::Tcp as u8), build_nft_return_verdict()),
        ];

        // A tenant with a larger limit gets two rules of its own. The second keeps its connections
        // from also being measured against the default rate.
        for (uplink, &burst) in &self.larger_limits {
            let from_uplink = || match_ifname(Source, uplink.as_str());
            let over_rate =
                NftExpr::OverRateLimit { per_minute: burst.div_ceil(TIME_WAIT_MINUTES), burst };
            rules.push(
                rule!("above the tenant's rate" => from_uplink(), over_rate, goto_shared_quota()),
            );
            rules.push(
                rule!("within the tenant's rate" => from_uplink(), build_nft_return_verdict()),
            );
        }

        // All other tenants share one rule, which measures the rate of each uplink separately.
        let over_default_rate = NftExpr::OverKeyRateLimit {
            set: default_rate_set.name.clone(),
            key: input_ifname_set_key(),
            seconds: CONNTRACK_TIME_WAIT_SECS,
            per_minute: default_burst.div_ceil(TIME_WAIT_MINUTES),
            burst: default_burst,
        };
        rules.push(rule!("above the tenant's rate" => over_default_rate, goto_shared_quota()));
        rules
    }
}

fn build_shared_quota_rules_and_sets(default_burst: u32) -> (Vec<NftRule>, Vec<NftSet>) {
    let mut rules = Vec::new();
    let mut sets = Vec::new();

    for (family, bursts) in SHARED_QUOTA_IN_BURSTS {
        let endpoints = [Source, Destination]
            .map(|end| [SetKeyField::Address(family, end), SetKeyField::Port(end)])
            .concat();
        let key = Vec::from_iter(endpoints.iter().map(|field| field.key_type()));
        let name = NftSet::name_with_family_suffix(SHARED_QUOTA_CHAIN, family);
        let set = NftSet::new_with_timeouts(name, &key, Some(bursts * default_burst));

        let tcp = NftExpr::Protocol(L4Protocol::Tcp as u8);
        // Adding to a full set fails, so the rule matches only while the quota has room.
        let add_to_set = NftExpr::Track(set.name.clone(), endpoints, CONNTRACK_TIME_WAIT_SECS);
        rules.push(rule!("the table has room" => NftExpr::IsFamily(family), tcp, add_to_set, build_nft_return_verdict()));
        sets.push(set);
    }

    // No room is left: count the drop, which `netpipe doctor` reports, and drop the packet.
    let count_drop = NftExpr::TrackAndCount(
        drops_by_tenant_uplink_set().name,
        input_ifname_set_key(),
        DROP_HISTORY_TIMEOUT.as_secs() as u32,
    );
    rules.push(rule!("for doctor" => count_drop));
    rules.push(rule!("too many new connections" => NftExpr::Drop));
    (rules, sets)
}

fn build_nft_return_verdict() -> NftExpr {
    NftExpr::Verdict(NftVerdict::Return)
}

fn input_ifname_set_key() -> Vec<SetKeyField> {
    vec![SetKeyField::Link(Source)]
}

fn drops_by_tenant_uplink_set() -> NftSet {
    NftSet::new_with_timeouts("refused", &[NftDataType::Link], None)
}

/// Returns the drop counts of the tenants that have recently hit a connection limit.
pub fn read_drops_by_uplink() -> KernelResult<BTreeMap<String, u64>> {
    let Some(mut table) = OpenNftTable::open(NAT_TABLE)? else {
        return Ok(BTreeMap::new());
    };

    let counters = table.read_element_counters(&drops_by_tenant_uplink_set())?;
    Ok(counters
        .into_iter()
        .filter_map(|counter| match &counter.key[..] {
            [NftValue::Link(name)] => Some((name.clone(), counter.packets)),
            _ => None,
        })
        .collect())
}

/// Records in the host's NAT table that a tenant's router has dropped connections, because the
/// router's own counter is deleted with the router.
pub(crate) fn record_tenant_drops_in_nat_table(uplink: &IfName) -> KernelResult<()> {
    let key = [NftValue::Link(uplink.to_string())];
    let no_value = [];
    let to_add = [SetElement::new(drops_by_tenant_uplink_set().name, &key, &no_value)];
    let to_delete = [];

    let Some(table) = OpenNftTable::open(NAT_TABLE)? else {
        return Ok(());
    };
    netpipe_exec::access_lists::update_timed_set_elements(
        table,
        &to_add,
        &to_delete,
        DROP_HISTORY_TIMEOUT,
    )
}
