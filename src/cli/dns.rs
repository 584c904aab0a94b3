//! `netpipe dns`

use clap::Args;

use super::Run;
use super::output::Output;
use crate::error::{Error, Result};
use crate::ops::context::agent;
use crate::ops::dns::{self, Directory, Named, Names};
use crate::ops::host::name_server;
use crate::ops::{Context, Purpose};
use crate::spec::{TenantName, listed};

/// Show the names by which containers find each other
///
/// The agent answers them by DNS, on the addresses of the bridges that containers are attached to, and
/// asks the host's own servers for all other names. `web` is the container of that name, `web.lab` its
/// address in the network `lab`; addresses have names too. All hosts that share a store have the same
/// names.
///
/// Each tenant has names of its own, which the agent answers at the gateways of its networks, and only
/// there. This command shows those of all tenants, unless one is given. The name of a service has
/// the service's addresses, and hides containers and aliases of that name.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe dns
  netpipe dns web
  netpipe dns web --tenant acme
  netpipe dns 10.0.0.5")]
pub struct Dns {
    /// Only this name or address
    name: Option<String>,

    /// Only the names of this tenant
    #[arg(long, value_name = "TENANT")]
    tenant: Option<TenantName>,
}

impl Run for Dns {
    const PURPOSE: Purpose = Purpose::Read;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let all = Directory::read(ctx)?;
        let is_asked =
            |names: &&Names| self.tenant.is_none() || names.tenant() == self.tenant.as_ref();
        let asked: Vec<_> = all.all().filter(is_asked).collect();
        if let (Some(tenant), true) = (&self.tenant, asked.is_empty()) {
            let missing = Error::not_found(format!("there is no tenant `{tenant}`"));
            return Err(missing.hint("see all tenants: netpipe tenant list"));
        }
        let found: Vec<_> = asked.iter().flat_map(|names| self.find(names)).collect();
        if let (Some(name), true) = (&self.name, found.is_empty()) {
            let missing = Error::not_found(format!(
                "netpipe knows no name `{}`",
                crate::spec::shown(name)
            ));
            return Err(missing.hint("see all names: netpipe dns"));
        }
        let has_tenants = found.iter().any(|one| one.tenant.is_some());
        let columns = match has_tenants {
            true => "NAME NETWORK ADDRESS HOST TENANT",
            false => "NAME NETWORK ADDRESS HOST",
        };
        out.list(columns, found.into_iter(), |one| {
            let network = one.network.clone().unwrap_or_default();
            let mut row = vec![
                one.name.clone(),
                network,
                one.address.to_string(),
                match one.is_service {
                    true => "(service)".into(),
                    false => one.host.clone(),
                },
            ];
            let tenant = one.tenant.as_ref().map(ToString::to_string);
            row.extend(has_tenants.then(|| tenant.unwrap_or_default()));
            row
        });
        if self.name.is_none() && !out.is_json() {
            let tenants: Vec<_> = asked.iter().filter_map(|names| names.tenant()).collect();
            let is_answered = !tenants.is_empty() && name_server::agent_answers(ctx);
            for tenant in tenants.into_iter().filter(|_| is_answered) {
                out.line(&format!(
                    "answered for {tenant} at {}",
                    listed(all.gateways(tenant))
                ));
            }
            if self.tenant.is_none() || !is_answered {
                print_servers(ctx, out, is_answered)?;
            }
        }
        Ok(())
    }
}

impl Dns {
    fn find<'n>(&self, names: &'n Names) -> Vec<&'n Named> {
        match &self.name {
            None => names.all().collect(),
            Some(name) => match name.parse() {
                Ok(ip) => names.of_address(ip).into_iter().collect(),
                Err(_) => names.find(name, None).unwrap_or_default(),
            },
        }
    }
}

fn print_servers(ctx: &Context, out: &Output, answers_tenants: bool) -> Result<()> {
    let all: Vec<_> = dns::servers(ctx)?.into_iter().map(|(_, ip)| ip).collect();
    let mut served = all
        .iter()
        .filter(|server| dns::is_served(server.ip()))
        .peekable();
    if served.peek().is_none() && !answers_tenants {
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
