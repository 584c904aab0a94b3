//! `netpipe dns`

use clap::Args;

use super::Run;
use super::output::Output;
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::context::agent;
use crate::ops::dns::{self, Names};

/// Show the names by which containers find each other
///
/// The agent answers them by DNS, on the addresses of the bridges that containers are attached to, and
/// asks the host's own servers for all other names. `web` is the container of that name, `web.lab` its
/// address in the network `lab`; addresses have names too. All hosts that share a store have the same
/// names.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe dns
  netpipe dns web
  netpipe dns 10.0.0.5")]
pub struct Dns {
    /// Only this name or address
    name: Option<String>,
}

impl Run for Dns {
    const ONLY_READS: bool = true;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let all = Names::read(ctx)?;
        let found = match &self.name {
            None => all.all().collect(),
            Some(name) => match name.parse() {
                Ok(ip) => all.of_address(ip).into_iter().collect(),
                Err(_) => all.find(name, None).unwrap_or_default(),
            },
        };
        if let (Some(name), true) = (&self.name, found.is_empty()) {
            let missing = Error::not_found(format!(
                "netpipe knows no name `{}`",
                crate::spec::shown(name)
            ));
            return Err(missing.hint("see all names: netpipe dns"));
        }
        out.list("NAME NETWORK ADDRESS HOST", found.into_iter(), |one| {
            let network = one.network.clone().unwrap_or_default();
            vec![
                one.name.clone(),
                network,
                one.address.to_string(),
                one.host.clone(),
            ]
        });
        if self.name.is_none() && !out.is_json() {
            print_servers(ctx, out)?;
        }
        Ok(())
    }
}

fn print_servers(ctx: &Context, out: &Output) -> Result<()> {
    let all: Vec<_> = dns::servers(ctx)?.into_iter().map(|(_, ip)| ip).collect();
    let mut served = all
        .iter()
        .filter(|server| dns::is_served(server.ip()))
        .peekable();
    if served.peek().is_none() {
        out.line(match (agent::status(&ctx.state_dir), all.is_empty()) {
            (Err(_), _) => "answered nowhere: no agent runs; start it: netpipe agent",
            (_, true) => {
                "answered nowhere: no bridge has an address; give it one: \
                 netpipe bridge add BRIDGE --address ADDRESS/LENGTH"
            }
            _ => "answered nowhere: see the agent's log",
        });
    }
    for server in served {
        out.line(&format!("answered at {}", server.ip()));
    }
    Ok(())
}
