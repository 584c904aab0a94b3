//! `netpipe tunnel`

mod add;
mod peer;
mod view;

use clap::{Args, Subcommand};
use serde_json::json;

use super::Run;
use super::output::Output;
use crate::error::Result;
use crate::ops::Context;
use crate::ops::host::tunnel;
use crate::spec::IfName;
use view::{View, row};

/// Connect hosts with GRE, VXLAN and Geneve tunnels
///
/// A tunnel for Ethernet frames becomes a bridge port, so containers on several hosts share a
/// subnet. A gre tunnel carries IP packets and routes between the hosts' subnets. The MTU fits the
/// path to the other host. A bridge that netpipe created takes it over, and so do containers on
/// that bridge.
#[derive(Debug, Subcommand)]
pub enum Tunnel {
    #[command(visible_alias = "create")]
    Add(Box<add::Add>),
    /// Remove a tunnel that netpipe created
    #[command(visible_alias = "rm")]
    Del {
        /// The tunnel
        name: IfName,
        /// Print the equivalent iproute2 commands and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// List the tunnels of this host
    #[command(visible_alias = "ls")]
    List,
    /// Show a tunnel
    #[command(visible_alias = "inspect")]
    Show(Name),
    #[command(subcommand)]
    Peer(peer::Peer),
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
