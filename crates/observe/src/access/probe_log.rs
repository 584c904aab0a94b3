//! Remembers the test packets of `netpipe trace` that an access list did not allow, so that
//! `netpipe denied --suggest` does not propose to open their ports.
//!
//! Marking the packets would let any container hide its traffic with the same mark. So `trace`
//! writes what it sent to a file, and the reader of the log compares the packet counts.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::cache_file;
use netpipe_base::unix_now_secs;
use netpipe_context::Context;
use netpipe_spec::TenantName;
use netpipe_spec::access::TrafficProtocolPort;
use netpipe_tenants::access::desired::DENY_LOG_TIMEOUT;

const PROBE_LOG_FILE: &str = "probes.json";

const MAX_LOGGED_PROBES: usize = 256;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SentTraceProbe {
    pub tenant: TenantName,
    /// The source address, as the access list sees it.
    pub from: IpAddr,
    pub to: IpAddr,
    pub traffic: TrafficProtocolPort,
    /// An upper bound of the packets that the access list logged for this probe.
    pub packets: u64,
    /// When the probe was sent, in seconds since the Unix epoch.
    pub at: u64,
}

/// Returns the probes that are recent enough to still be in a deny log.
pub fn read_recent_trace_probes(ctx: &Context) -> Vec<SentTraceProbe> {
    let (logged_boot_id, mut probes): (String, Vec<SentTraceProbe>) =
        cache_file::read_json(&ctx.state_dir.join(PROBE_LOG_FILE)).unwrap_or_default();
    // A reboot resets the deny log's counters, so earlier probes no longer apply.
    if !ctx.boot_id().is_ok_and(|boot_id| boot_id == logged_boot_id) {
        return Vec::new();
    }

    probes.retain(|probe| unix_now_secs().saturating_sub(probe.at) <= DENY_LOG_TIMEOUT.as_secs());
    probes
}

pub fn append_sent_trace_probes(ctx: &Context, new_probes: Vec<SentTraceProbe>) {
    if new_probes.is_empty() {
        return;
    }

    let mut probes = read_recent_trace_probes(ctx);
    probes.extend(new_probes);
    let newest = &probes[probes.len().saturating_sub(MAX_LOGGED_PROBES)..];
    let boot_id = ctx.boot_id().unwrap_or_default();
    cache_file::write_json(&ctx.state_dir.join(PROBE_LOG_FILE), &(boot_id, newest));
}
