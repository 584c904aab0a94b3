//! `netpipe tunnel peer`

use std::net::IpAddr;

use clap::{Args, Subcommand};
use serde_json::json;

use super::Name;
use crate::cli::by;
use crate::cli::output::Output;
use crate::error::Result;
use crate::ops::Context;
use crate::ops::host::tunnel;
use crate::spec::{self, IfName};

/// Set the VTEPs to which a VXLAN tunnel sends broadcasts
///
/// Without multicast between the hosts, each host's tunnel lists the others. It sends broadcasts,
/// and frames to unknown MACs, once to each.
#[derive(Debug, Subcommand)]
pub enum Peer {
    /// Add a host
    #[command(after_long_help = "\
Example:
  netpipe tunnel add vxlan vx10 --local 192.0.2.1 --vni 10 --bridge br0
  netpipe tunnel peer add vx10 192.0.2.2
  netpipe tunnel peer add vx10 192.0.2.3")]
    #[command(visible_alias = "create")]
    Add(Host),
    /// Remove a host
    #[command(visible_alias = "rm")]
    Del(Host),
    /// List the hosts of a tunnel
    #[command(visible_alias = "ls")]
    List(Name),
}

#[derive(Debug, Args)]
pub struct Host {
    /// The tunnel
    name: IfName,
    /// The host's address outside the tunnel
    #[arg(value_name = "IP", value_parser = by(spec::ip))]
    host: IpAddr,
}

impl Peer {
    pub fn only_reads(&self) -> bool {
        matches!(self, Self::List(_))
    }

    pub fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::Add(Host { name, host }) => {
                let added = tunnel::add_peer(ctx, &name, host)?;
                let peer = json!({ "name": name, "peer": host });
                out.done("added", added, peer, &format!("peer {host} of {name}"));
            }
            Self::Del(Host { name, host }) => {
                let removed = tunnel::del_peer(ctx, &name, host)?;
                let peer = json!({ "name": name, "peer": host });
                out.done("removed", removed, peer, &format!("peer {host} of {name}"));
            }
            Self::List(Name { name }) => {
                let peers = tunnel::peers(ctx, &name)?;
                let views = peers.iter().map(|peer| {
                    json!({
                        "peer": peer.host, "remote": peer.is_default, "there": peer.is_there
                    })
                });
                out.json(&views.collect::<Vec<_>>());
                let rows = peers.iter().map(|peer| {
                    vec![
                        peer.host.to_string(),
                        if peer.is_default { "remote" } else { "peer" }.to_owned(),
                        if peer.is_there { "active" } else { "missing" }.to_owned(),
                    ]
                });
                out.table(&["PEER", "KIND", "STATE"], rows);
            }
        }
        Ok(())
    }
}
