//! The probes that `trace` has sent from this host past the entries of a list.
//!
//! A list notes them like any other packets. A mark in the packets would let every container hide its traffic, so
//! `trace` writes down what it has sent.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::cache_file;
use netpipe_base::unix_now_secs;
use netpipe_context::Context;
use netpipe_spec::TenantName;
use netpipe_spec::access::TrafficProtocolPort;
use netpipe_tenants::access::desired::DENY_LOG_TIMEOUT;

const PROBE_LOG_FILE: &str = "probes.json";

/// The most probes that are remembered.
const MAX_LOGGED_PROBES: usize = 256;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SentTraceProbe {
    pub tenant: TenantName,
    /// The ends as the list sees them.
    pub from: IpAddr,
    pub to: IpAddr,
    pub traffic: TrafficProtocolPort,
    /// The most packets that the list has noted for it.
    pub packets: u64,
    /// Seconds since 1970.
    pub at: u64,
}

/// The probes that a list may still have noted.
pub fn read_recent_trace_probes(ctx: &Context) -> Vec<SentTraceProbe> {
    let (boot, mut all): (String, Vec<SentTraceProbe>) =
        cache_file::read_json(&ctx.state_dir.join(PROBE_LOG_FILE)).unwrap_or_default();
    // The counters begin anew at a boot.
    if !ctx.boot_id().is_ok_and(|own| own == boot) {
        return Vec::new();
    }
    all.retain(|probe| unix_now_secs().saturating_sub(probe.at) <= DENY_LOG_TIMEOUT.as_secs());
    all
}

pub fn append_sent_trace_probes(ctx: &Context, new: Vec<SentTraceProbe>) {
    if new.is_empty() {
        return;
    }
    let mut all = read_recent_trace_probes(ctx);
    all.extend(new);
    let newest = &all[all.len().saturating_sub(MAX_LOGGED_PROBES)..];
    let boot = ctx.boot_id().unwrap_or_default();
    cache_file::write_json(&ctx.state_dir.join(PROBE_LOG_FILE), &(boot, newest));
}
