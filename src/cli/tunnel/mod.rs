//! `netpipe tunnel`

pub mod add;
mod peer;
mod view;

use std::net::IpAddr;

use clap::{Args, Subcommand};
use serde_json::json;

use super::output::Output;
use super::{Run, by};
use crate::error::Result;
use crate::ops::Context;
use crate::ops::host::tunnel;
use crate::spec::{self, IfName, Mtu, Tos, Ttl, TunnelKey, TunnelKind, TunnelSpec, UdpPort, Vni};
use view::{View, row};

/// Connect hosts with GRE, VXLAN and Geneve tunnels
///
/// A tunnel for Ethernet frames becomes a bridge port, so containers on several hosts share a
/// subnet. A gre tunnel carries IP packets and routes between the hosts' subnets. The MTU fits the
/// path to the other host. A bridge that netpipe created takes it over, and so do containers on
/// that bridge.
#[derive(Debug, Subcommand)]
pub enum Tunnel {
    Add(Box<add::Add>),
    /// Remove a tunnel that netpipe created
    Del {
        /// The tunnel
        name: IfName,
        /// Print the equivalent iproute2 commands and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// List the tunnels of this host
    List,
    /// Show a tunnel
    Show(Name),
    #[command(subcommand)]
    Peer(peer::Peer),
}

// The options of a tunnel that `tunnel add` shares with services of Compose.
#[derive(Debug, Args)]
pub(super) struct Ends {
    /// The address of this host [default: the source address of the route to the other host]
    #[arg(long, value_name = "IP", value_parser = by(spec::ip))]
    pub local: Option<IpAddr>,
    /// The address of the other host
    #[arg(long, value_name = "IP", value_parser = by(spec::ip))]
    pub remote: Option<IpAddr>,
    /// vxlan: the multicast group of the hosts; needs --dev
    #[arg(long, value_name = "IP", value_parser = by(spec::ip))]
    pub group: Option<IpAddr>,
    /// gre, gretap, ip6gretap: the key, which separates tunnels between the same hosts
    #[arg(long, value_name = "N")]
    pub key: Option<TunnelKey>,
    /// vxlan, geneve: the network identifier (VNI), the same on all hosts
    #[arg(long, value_name = "N")]
    pub vni: Option<Vni>,
    /// The interface for the tunnel's packets [default: by the route to the other host]
    #[arg(long, value_name = "IF")]
    pub dev: Option<IfName>,
    /// The TTL of the tunnel's packets, 1 to 255, or `inherit` from the inner packet
    #[arg(long, value_name = "TTL", default_value = "64")]
    pub ttl: Ttl,
    /// The type of service of the tunnel's packets, 0 to 255, or `inherit`
    #[arg(long, value_name = "TOS", default_value = "0")]
    pub tos: Tos,
    /// vxlan, geneve: the UDP port [default: 4789 for vxlan, 6081 for geneve]
    #[arg(long, value_name = "N")]
    pub port: Option<UdpPort>,
    /// The tunnel's MTU in bytes [default: fits the path to the other host]
    #[arg(long, value_name = "N")]
    pub mtu: Option<Mtu>,
}

impl Ends {
    /// A tunnel with these options, and without a bridge or addresses.
    pub fn spec(self, kind: TunnelKind, name: IfName) -> TunnelSpec {
        TunnelSpec {
            kind,
            name,
            local: self.local,
            remote: self.remote,
            group: self.group,
            key: self.key,
            vni: self.vni,
            dev: self.dev,
            ttl: self.ttl.0,
            tos: self.tos.0,
            port: self.port,
            mtu: self.mtu,
            learning: true,
            bridge: None,
            vlan: None,
            addresses: Vec::new(),
            routes: Vec::new(),
        }
    }
}

#[derive(Debug, Args)]
pub struct Name {
    /// The tunnel
    pub name: IfName,
}

const HEAD: &str = "TUNNEL KIND LOCAL REMOTE ID MTU BRIDGE STATE OWNER";

impl Run for Tunnel {
    fn only_reads(&self) -> bool {
        match self {
            Self::List | Self::Show(_) => true,
            Self::Add(add) => add.dry_run,
            Self::Del { dry_run, .. } => *dry_run,
            Self::Peer(peer) => peer.only_reads(),
        }
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::Add(add) => add.run(ctx, out)?,
            Self::Del { name, dry_run } => {
                if dry_run {
                    return out.commands(tunnel::dry_run_del(ctx, &name));
                }
                let removed = tunnel::del(ctx, &name)?;
                out.done(
                    "removed",
                    removed,
                    json!({ "name": name }),
                    &format!("tunnel {name}"),
                );
            }
            Self::List => {
                let all = tunnel::list(ctx)?;
                out.list(HEAD, all.iter().map(View::from), row);
            }
            Self::Show(Name { name }) => {
                let listed = tunnel::show(ctx, &name)?;
                let view = View::from(&listed);
                out.json(&view);
                view.show(out);
            }
            Self::Peer(peer) => peer.run(ctx, out)?,
        }
        Ok(())
    }
}
