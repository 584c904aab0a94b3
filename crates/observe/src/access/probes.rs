//! The probes that `trace` has sent from this host past the entries of a list.
//!
//! A list notes them like any other packets. A mark in the packets would let every container hide its traffic, so
//! `trace` writes down what it has sent.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::saved;
use netpipe_base::now;
use netpipe_context::Context;
use netpipe_spec::TenantName;
use netpipe_spec::access::Traffic;
use netpipe_tenants::access::wanted::NOTED_FOR;

const FILE: &str = "probes.json";

/// The most probes that are remembered.
const MOST: usize = 256;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Probe {
    pub tenant: TenantName,
    /// The ends as the list sees them.
    pub from: IpAddr,
    pub to: IpAddr,
    pub traffic: Traffic,
    /// The most packets that the list has noted for it.
    pub packets: u64,
    /// Seconds since 1970.
    pub at: u64,
}

/// The probes that a list may still have noted.
pub fn read(ctx: &Context) -> Vec<Probe> {
    let (boot, mut all): (String, Vec<Probe>) =
        saved::read(&ctx.state_dir.join(FILE)).unwrap_or_default();
    // The counters begin anew at a boot.
    if !ctx.boot_id().is_ok_and(|own| own == boot) {
        return Vec::new();
    }
    all.retain(|probe| now().saturating_sub(probe.at) <= NOTED_FOR.as_secs());
    all
}

pub fn add(ctx: &Context, new: Vec<Probe>) {
    if new.is_empty() {
        return;
    }
    let mut all = read(ctx);
    all.extend(new);
    let newest = &all[all.len().saturating_sub(MOST)..];
    let boot = ctx.boot_id().unwrap_or_default();
    saved::write(&ctx.state_dir.join(FILE), &(boot, newest));
}
