//! Tracked connections: what the tenants use, and what helps when they run out.

use netpipe_sys::conntrack::{self, ConntrackUsage};
use netpipe_sys::firewall;
use netpipe_sys::netns::Netns;
use netpipe_tenants::router::connection_limit::is_limit_drop_rule;

/// What a tenant's router has counted.
pub(super) struct RouterConntrackCounters {
    /// Of all its connections, also those within the tenant.
    pub usage: Option<ConntrackUsage>,
    /// The packets that any of its rules has dropped.
    pub dropped: u64,
    /// Those of them that the limit has dropped, each the first of a connection.
    pub refused: u64,
}

impl RouterConntrackCounters {
    pub fn read(router: &Netns) -> Option<Self> {
        let read = || {
            (
                firewall::list_counted_drop_rules(),
                conntrack::read_table_usage(),
            )
        };
        let (rules, usage) = router.run_inside(read).ok()?;
        let rules = rules.ok()?;
        let limits = rules.iter().filter(|rule| is_limit_drop_rule(rule));
        Some(Self {
            usage,
            dropped: rules.iter().map(|rule| rule.packets).sum(),
            refused: limits.map(|rule| rule.packets).sum(),
        })
    }
}

pub(super) fn raise_tenant_limit_hint(tenant: &str) -> String {
    format!("if it needs more: netpipe tenant set {tenant} --max-connections N")
}

pub(super) fn table_full_message(ConntrackUsage { entries, size }: ConntrackUsage) -> String {
    format!(
        "the conntrack table is full, with {entries} of {size} tracked connections, so new ones are dropped"
    )
}

pub(super) fn enlarge_table_hint(usage: ConntrackUsage) -> String {
    let key = conntrack::MAX_ENTRIES_SYSCTL.replace('/', ".");
    let size = usage.size;
    format!(
        "sysctl -w {key}={}, or more",
        size.saturating_mul(2).max(65_536)
    )
}
