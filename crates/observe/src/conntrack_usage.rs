//! Reads the tenants' use of connection tracking, and suggests fixes when it is exhausted.
//!
//! A router drops new connections at its tenant's limit, or when the kernel's table is full. The
//! two look the same to a container, and the counters here tell them apart.

use netpipe_base::command;
use netpipe_sys::conntrack::{self, ConntrackUsage};
use netpipe_sys::firewall;
use netpipe_sys::netns::Netns;
use netpipe_tenants::router::connection_limit::is_limit_drop_rule;

pub(super) struct RouterConntrackCounters {
    /// The router's conntrack table usage, including connections within the tenant. `None` if it
    /// could not be read.
    pub usage: Option<ConntrackUsage>,
    /// The number of packets dropped by those rules of the router that have counters.
    pub dropped: u64,
    /// The number of packets dropped by the tenant's connection limit. Each of these packets would
    /// have started a connection.
    pub refused: u64,
}

impl RouterConntrackCounters {
    /// Reads the counters in a router's namespace. Returns `None` if the rules cannot be read.
    pub fn read(router: &Netns) -> Option<Self> {
        let read_counters = || (firewall::list_counted_drop_rules(), conntrack::read_table_usage());
        let (rules, usage) = router.run_inside(read_counters).ok()?;
        let rules = rules.ok()?;

        let limit_rules = rules.iter().filter(|rule| is_limit_drop_rule(rule));
        Some(Self {
            usage,
            dropped: rules.iter().map(|rule| rule.packets).sum(),
            refused: limit_rules.map(|rule| rule.packets).sum(),
        })
    }
}

pub(super) fn raise_tenant_limit_hint(tenant: &str) -> String {
    format!("if it needs more: {}", command!("netpipe tenant set", tenant, "--max-connections N"))
}

pub(super) fn table_full_message(ConntrackUsage { entries, size }: ConntrackUsage) -> String {
    format!(
        "the conntrack table is full, with {entries} of {size} tracked connections, so new ones \
         are dropped"
    )
}

pub(super) fn enlarge_table_hint(usage: ConntrackUsage) -> String {
    let key = conntrack::MAX_ENTRIES_SYSCTL.replace('/', ".");
    let size = usage.size;
    format!(
        "{}, or more",
        command!("sysctl -w", format!("{key}={}", size.saturating_mul(2).max(65_536)))
    )
}
