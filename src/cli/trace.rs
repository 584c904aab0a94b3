//! `netpipe trace`

use std::net::IpAddr;
use std::str::FromStr;

use clap::Args;

use super::output::{Output, Tone, columns};
use super::{Run, grammar};
use crate::error::{Error, Result};
use crate::observe::trace::{self, Spot};
use crate::ops::Context;

/// Find out where the way from one container, host or address to another ends
///
/// It follows the way over interfaces, bridges, VLANs, tunnels, routers and NAT, and sends a few
/// packets. If they do not arrive, it says where the way ends and why, what proves it, and which command helps. The
/// exit status is 1 then.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe trace web db
  netpipe trace web db 5432
  netpipe trace web 192.0.2.1
  netpipe trace host web
  netpipe trace web host 8080")]
pub struct Trace {
    /// A container, another target, `host`, or an address of one
    #[arg(value_parser = grammar::<Spot>)]
    from: Spot,
    /// The same, or any other address; for a tenant's container, an address is that tenant's
    #[arg(value_parser = grammar::<Spot>)]
    to: Spot,
    /// Also see whether something listens on this TCP port
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// The same as PORT
    #[arg(long = "port", value_name = "PORT", conflicts_with = "port")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    named_port: Option<u16>,
}

impl FromStr for Spot {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(Self::Address(ip));
        }
        match text {
            "host" => Ok(Self::Host),
            _ => text.parse().map(Self::Target),
        }
    }
}

impl Run for Trace {
    const ONLY_READS: bool = true;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let port = self.port.or(self.named_port);
        let found = trace::trace(ctx, &self.from, &self.to, port)?;
        out.json(&found);
        let hops = found.way.iter();
        let rows = hops.map(|hop| vec![hop.at.clone(), hop.link.clone(), hop.detail.clone()]);
        if !found.way.is_empty() {
            out.table(&columns("AT LINK DETAIL"), rows);
        }
        let port = port.map(|port| format!(" port {port}")).unwrap_or_default();
        let ends = format!("{} to {} ({}{port})", found.from, found.to, found.address);
        match &found.stop {
            None => out.line(&format!("{}: {ends}", out.toned(Tone::Good, "reaches"))),
            Some(stop) => {
                let word = out.toned(Tone::Bad, "ends");
                out.line(&format!("{word} at {}: {}", stop.at, stop.why));
                if let Some(proof) = &stop.proof {
                    out.line(&format!("proof: {proof}"));
                }
                out.line(&format!("hint: {}", stop.hint));
                out.exit_with(1);
            }
        }
        Ok(())
    }
}
