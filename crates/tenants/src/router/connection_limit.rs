//! The limit on a tenant's connections to the outside. Each of them takes an entry in the host's table of tracked
//! connections, and one of the host's ports.

use crate::connection_rate_limit;
use crate::managed_network::ManagedNetworks;
use crate::nft::{NAT_TABLE, ROUTER_TABLE, regular_chain, rule};
use netpipe_plan::router::names;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{
    ConnlimitGrouping, DropRule, NftChain, NftDataType, NftExpr, NftSet, list_counted_drop_rules,
};
use netpipe_sys::netns::Netns;

/// The chain of a router's table whose rules drop the connections above the limit.
const CONNECTION_LIMIT_CHAIN: &str = "connections";

/// A quarter of the ports that NAT has towards one server.
const DEFAULT_MAX_CONNECTIONS: u32 = 16_384;

/// The kernel looks up all connections of a group for each new one (`__nf_conncount_add` in
/// net/netfilter/nf_conncount.c), so groups are small.
const CONNECTIONS_PER_BUCKET: u32 = 128;

impl ManagedNetworks {
    /// The tenant's own limit, or else the default, which leaves three quarters of a small table to others.
    pub fn max_connections(&self, tenant: &TenantName) -> u32 {
        let share = self
            .table_size
            .map_or(DEFAULT_MAX_CONNECTIONS, |size| size.div_ceil(4));
        let own = self.limits.get(tenant).copied();
        own.unwrap_or(share.min(DEFAULT_MAX_CONNECTIONS))
    }

    /// The chain for a tenant's new connections, and the set in which it counts.
    pub(crate) fn build_connection_limit_chain(&self, tenant: &TenantName) -> (NftChain, NftSet) {
        let most = self.max_connections(tenant);
        let set = NftSet::new_dynamic("groups", NftDataType::Number);
        let (groups, each) = split_limit_into_buckets(most);
        let too_many = NftExpr::TooMany(set.name.clone(), ConnlimitGrouping::InTurn(groups), each);
        let rules = vec![rule!("too many connections" => too_many, NftExpr::Drop)];
        (regular_chain(CONNECTION_LIMIT_CHAIN, rules), set)
    }
}

/// Whether a rule drops the connections of a tenant that is at a limit.
pub fn is_limit_drop_rule(rule: &DropRule) -> bool {
    matches!(
        (rule.table.as_str(), rule.chain.as_str()),
        (ROUTER_TABLE, CONNECTION_LIMIT_CHAIN)
            | (NAT_TABLE, connection_rate_limit::SHARED_QUOTA_CHAIN)
    )
}

/// Has `doctor` remember the drops of a router that is about to be removed.
pub(crate) fn remember_if_limit_was_hit(router: &Netns, number: u16) {
    let has_dropped = |all: Vec<DropRule>| {
        all.iter()
            .any(|it| is_limit_drop_rule(it) && it.packets > 0)
    };
    if matches!(
        router.run_inside(|| list_counted_drop_rules().map(has_dropped)),
        Ok(Ok(true))
    ) {
        let _ =
            connection_rate_limit::add_uplink_to_dropped_set(&names::host_uplink_ifname(number));
    }
}

/// The number of groups, and the connections in each. The number is odd, so that a client which alternates between
/// short and long connections does not leave half of the groups empty.
fn split_limit_into_buckets(most: u32) -> (u32, u32) {
    let groups = (most / CONNECTIONS_PER_BUCKET) | 1;
    (groups, most / groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_add_up_to_the_limit() {
        for most in (1..70_000).chain([1 << 22]) {
            let (groups, each) = split_limit_into_buckets(most);
            assert!(each < 2 * CONNECTIONS_PER_BUCKET, "{most}");
            assert!(
                (most - most / 50..=most).contains(&(groups * each)),
                "{most}"
            );
        }
    }

    #[test]
    fn the_default_is_at_most_a_quarter_of_the_table() {
        let [tenant, other] = ["acme", "emca"].map(|name| name.parse::<TenantName>().unwrap());
        for (table_size, default) in [(None, 16_384), (Some(262_144), 16_384), (Some(8192), 2048)] {
            let served = ManagedNetworks {
                table_size,
                limits: [(other.clone(), 50_000)].into(),
                ..ManagedNetworks::default()
            };
            assert_eq!(served.max_connections(&tenant), default);
            assert_eq!(served.max_connections(&other), 50_000);
        }
    }
}
