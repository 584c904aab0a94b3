//! Limits how many outbound connections a tenant may have open. Each takes an entry in the host's
//! conntrack table and one of the host's ports, so one runaway container could starve all tenants.
//!
//! The connections are dealt out in turn to many small groups, each with its share of the limit.

use crate::connection_rate_limit;
use crate::managed_network::ManagedNetworks;
use crate::nft::{NAT_TABLE, ROUTER_TABLE, build_unhooked_chain, rule};
use netpipe_plan::router::names;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{
    ConnlimitGrouping, DropRule, NftChain, NftDataType, NftExpr, NftSet, list_counted_drop_rules,
};
use netpipe_sys::netns::Netns;

const CONNECTION_LIMIT_CHAIN: &str = "connections";

/// The default connection limit of a tenant: a quarter of the ports that NAT can use towards one
/// server.
const DEFAULT_MAX_CONNECTIONS: u32 = 16_384;

/// The target number of connections in one counting group. Groups are small because the kernel
/// looks up all connections of a group for each new connection (`__nf_conncount_add` in
/// net/netfilter/nf_conncount.c).
const CONNECTIONS_PER_BUCKET: u32 = 128;

impl ManagedNetworks {
    /// Returns the tenant's explicit connection limit, or else the default, which is at most a
    /// quarter of the host's conntrack table.
    pub fn max_connections(&self, tenant: &TenantName) -> u32 {
        let share = self.conntrack_size.map_or(DEFAULT_MAX_CONNECTIONS, |size| size.div_ceil(4));
        let explicit = self.limits.get(tenant).copied();
        explicit.unwrap_or(share.min(DEFAULT_MAX_CONNECTIONS))
    }

    /// Builds the chain that limits a tenant's new connections, and the set in which the
    /// connections are counted.
    pub(crate) fn build_connection_limit_chain(&self, tenant: &TenantName) -> (NftChain, NftSet) {
        let limit = self.max_connections(tenant);
        let set = NftSet::new_rule_filled_meter_set("groups", NftDataType::Number);
        let (groups, per_group) = split_limit_into_buckets(limit);
        let too_many = NftExpr::OverConnLimit(
            set.name.clone(),
            ConnlimitGrouping::RoundRobin(groups),
            per_group,
        );
        let rules = vec![rule!("too many connections" => too_many, NftExpr::Drop)];
        (build_unhooked_chain(CONNECTION_LIMIT_CHAIN, rules), set)
    }
}

/// Returns whether `rule` is one of the rules that drop the connections of a tenant at its limit.
pub fn is_limit_drop_rule(rule: &DropRule) -> bool {
    matches!(
        (rule.table.as_str(), rule.chain.as_str()),
        (ROUTER_TABLE, CONNECTION_LIMIT_CHAIN)
            | (NAT_TABLE, connection_rate_limit::SHARED_QUOTA_CHAIN)
    )
}

/// Records in the host's NAT table that a router has dropped connections, so that `doctor` can
/// still report it after the router is removed.
pub(crate) fn record_limit_drops_in_host_nat_table(router: &Netns, number: u16) {
    let has_dropped = |rules: Vec<DropRule>| {
        rules.iter().any(|rule| is_limit_drop_rule(rule) && rule.packets > 0)
    };
    if matches!(router.run_inside(|| list_counted_drop_rules().map(has_dropped)), Ok(Ok(true))) {
        let _ = connection_rate_limit::record_tenant_drops_in_nat_table(
            &names::host_uplink_ifname(number),
        );
    }
}

/// Splits `limit` into a number of groups and the connections per group, rounding down.
///
/// The number of groups is odd, so that a client that alternates between short and long connections
/// does not leave half of the groups empty.
fn split_limit_into_buckets(limit: u32) -> (u32, u32) {
    let groups = (limit / CONNECTIONS_PER_BUCKET) | 1;
    (groups, limit / groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_add_up_to_the_limit() {
        for limit in (1..70_000).chain([1 << 22]) {
            let (groups, per_group) = split_limit_into_buckets(limit);
            assert!(per_group < 2 * CONNECTIONS_PER_BUCKET, "{limit}");
            assert!((limit - limit / 50..=limit).contains(&(groups * per_group)), "{limit}");
        }
    }

    #[test]
    fn the_default_is_at_most_a_quarter_of_the_table() {
        let [tenant, other] = ["acme", "emca"].map(|name| name.parse::<TenantName>().unwrap());
        for (table_size, default) in [(None, 16_384), (Some(262_144), 16_384), (Some(8192), 2048)] {
            let managed_networks = ManagedNetworks {
                conntrack_size: table_size,
                limits: [(other.clone(), 50_000)].into(),
                ..ManagedNetworks::default()
            };
            assert_eq!(managed_networks.max_connections(&tenant), default);
            assert_eq!(managed_networks.max_connections(&other), 50_000);
        }
    }
}
