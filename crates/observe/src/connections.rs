//! Tracked connections: what the tenants use, and what helps when they run out.

use netpipe_sys::conntrack::{self, Usage};
use netpipe_sys::firewall;
use netpipe_sys::netns::Netns;
use netpipe_tenants::router::limit::is_limit;

/// What a tenant's router has counted.
pub(super) struct Counts {
    /// Of all its connections, also those within the tenant.
    pub usage: Option<Usage>,
    /// The packets that any of its rules has dropped.
    pub dropped: u64,
    /// Those of them that the limit has dropped, each the first of a connection.
    pub refused: u64,
}

impl Counts {
    pub fn of(router: &Netns) -> Option<Self> {
        let read = || (firewall::stopping(), conntrack::usage());
        let (rules, usage) = router.run(read).ok()?;
        let rules = rules.ok()?;
        let limits = rules.iter().filter(|rule| is_limit(rule));
        Some(Self {
            usage,
            dropped: rules.iter().map(|rule| rule.packets).sum(),
            refused: limits.map(|rule| rule.packets).sum(),
        })
    }
}

pub(super) fn raise_limit(tenant: &str) -> String {
    format!("if it needs more: netpipe tenant set {tenant} --max-connections N")
}

pub(super) fn full(Usage { entries, size }: Usage) -> String {
    format!(
        "the conntrack table is full, with {entries} of {size} tracked connections, so new ones are dropped"
    )
}

pub(super) fn enlarge(usage: Usage) -> String {
    let (key, size) = (conntrack::SIZE.replace('/', "."), usage.size);
    format!(
        "sysctl -w {key}={}, or more",
        size.saturating_mul(2).max(65_536)
    )
}
