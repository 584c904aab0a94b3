//! The limit on a tenant's connections to the outside. Each of them takes an entry in the host's table of tracked
//! connections, and one of the host's ports.

use crate::rules::{branch, rule};
use crate::served::Networks;
use netpipe_spec::TenantName;
use netpipe_sys::firewall::{Group, NftChain, Set, Term, Transport, Type};

/// The chain of a router's table whose rules drop the connections above the limit.
pub const CHAIN: &str = "connections";

/// A quarter of the ports that NAT has towards one server.
const DEFAULT: u32 = 16_384;

/// The kernel looks up all connections of a group for each new one (`__nf_conncount_add` in
/// net/netfilter/nf_conncount.c), so groups are small.
const GROUP: u32 = 128;

impl Networks {
    /// The tenant's own limit, or else the default, which leaves three quarters of a small table to others.
    pub fn max_connections(&self, tenant: &TenantName) -> u32 {
        let share = self.table_size.map_or(DEFAULT, |size| size.div_ceil(4));
        let own = self.limits.get(tenant).copied();
        own.unwrap_or(share.min(DEFAULT))
    }

    /// The chain for a tenant's new connections, and the set in which it counts.
    pub(crate) fn limit(&self, tenant: &TenantName) -> (NftChain, Set) {
        let most = self.max_connections(tenant);
        let (set, (groups, each)) = (Set::dynamic("groups", Type::Number), groups(most));
        let too_many = Term::TooMany(set.name.clone(), Group::InTurn(groups), each);
        let mut rules = vec![rule!("too many connections" => too_many, Term::Drop)];
        // The count leaves out closed TCP connections, which stay in the table for two minutes.
        if let Some(size) = self.table_size {
            let burst = most.max(size / 8);
            let (tcp, per_minute) = (Term::Protocol(Transport::Tcp as u8), burst.div_ceil(2));
            let too_fast = Term::TooFast { per_minute, burst };
            rules.push(rule!("too many new connections" => tcp, too_fast, Term::Drop));
        }
        (branch(CHAIN, rules), set)
    }
}

/// The number of groups, and the connections in each. The number is odd, so that a client which alternates between
/// short and long connections does not leave half of the groups empty.
fn groups(most: u32) -> (u32, u32) {
    let groups = (most / GROUP) | 1;
    (groups, most / groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_add_up_to_the_limit() {
        for most in (1..70_000).chain([1 << 22]) {
            let (groups, each) = groups(most);
            assert!(each < 2 * GROUP, "{most}");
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
            let served = Networks {
                table_size,
                limits: [(other.clone(), 50_000)].into(),
                ..Networks::default()
            };
            assert_eq!(served.max_connections(&tenant), default);
            assert_eq!(served.max_connections(&other), 50_000);
        }
    }
}
