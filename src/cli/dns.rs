//! `netpipe dns`

use clap::Args;

use super::RunCommand;
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode, agent};
use netpipe_dns::{
    NameRecord, NameTable, NameTablesByTenant, is_netpipe_dns_at, list_listen_addresses,
};
use netpipe_host::dns::server;
use netpipe_spec::{TenantName, join_with_commas};

/// Show the DNS records of containers and services
///
/// The DNS server has these records on the addresses of the bridges that containers are attached to,
/// and forwards all other queries to the host's DNS servers. `web` resolves to the container with
/// that name, and `web.lab` to its address in the network `lab`. Reverse lookups work too. All
/// hosts that share a store serve the same records.
///
/// Each tenant has its own records, which are served only at the gateways of the tenant's
/// networks. This command shows the records of all tenants, unless you pass --tenant. The name of a
/// service resolves to the service's addresses, and takes precedence over containers and aliases
/// with that name. `netpipe dns tasks.SERVICE` shows the service's healthy backends.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe dns
  netpipe dns web
  netpipe dns web --tenant acme
  netpipe dns 10.0.0.5")]
pub struct ListDnsRecordsCommand {
    /// Show only the records with this DNS name or IP address
    name: Option<String>,

    /// Show only the DNS records of this tenant
    #[arg(long, value_name = "TENANT")]
    tenant: Option<TenantName>,
}

impl RunCommand for ListDnsRecordsCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let all = NameTablesByTenant::read(ctx)?;
        let is_asked =
            |names: &&NameTable| self.tenant.is_none() || names.tenant() == self.tenant.as_ref();
        let asked: Vec<_> = all.all_name_tables().filter(is_asked).collect();
        if let (Some(tenant), true) = (&self.tenant, asked.is_empty()) {
            let missing = Error::not_found(format!("there is no tenant `{tenant}`"));
            return Err(missing.with_hint("list the tenants with: netpipe tenant list"));
        }
        let found: Vec<_> = asked
            .iter()
            .flat_map(|names| self.find_matching_records(&all, names))
            .collect();
        if let (Some(name), true) = (&self.name, found.is_empty()) {
            let name = netpipe_spec::escape_and_truncate(name);
            let missing = Error::not_found(format!("there is no DNS record for `{name}`"));
            return Err(missing.with_hint("list the DNS records with: netpipe dns"));
        }
        let has_tenants = found.iter().any(|one| one.tenant.is_some());
        let columns = if has_tenants {
            "NAME NETWORK ADDRESS HOST TENANT"
        } else {
            "NAME NETWORK ADDRESS HOST"
        };
        out.print_json_or_table(columns, found.into_iter(), |one| {
            let network = one.network.clone().unwrap_or_default();
            let mut row = vec![
                one.name.clone(),
                network,
                one.address.to_string(),
                if one.is_service {
                    "(service)".into()
                } else {
                    one.host.clone()
                },
            ];
            let tenant = one.tenant.as_ref().map(ToString::to_string);
            row.extend(has_tenants.then(|| tenant.unwrap_or_default()));
            row
        });
        if self.name.is_none() && !out.is_json() {
            let tenants: Vec<_> = asked.iter().filter_map(|names| names.tenant()).collect();
            let is_answered = !tenants.is_empty() && server::is_dns_enabled_on_host(ctx);
            for tenant in tenants.into_iter().filter(|_| is_answered) {
                out.print_line(&format!(
                    "DNS is served for {tenant} at {}",
                    join_with_commas(all.tenant_gateways(tenant))
                ));
            }
            if self.tenant.is_none() || !is_answered {
                probe_and_print_listen_addresses(ctx, out, is_answered)?;
            }
        }
        Ok(())
    }
}

impl ListDnsRecordsCommand {
    fn find_matching_records<'n>(
        &self,
        all: &NameTablesByTenant,
        names: &'n NameTable,
    ) -> Vec<&'n NameRecord> {
        match &self.name {
            None => names.all_records().collect(),
            Some(name) => match name.parse() {
                Ok(ip) => names.reverse_lookup(ip, None).into_iter().collect(),
                Err(_) => {
                    let tasks = || all.withheld.resolve_tasks_name(names, name);
                    names.find(name, None).or_else(tasks).unwrap_or_default()
                }
            },
        }
    }
}

fn probe_and_print_listen_addresses(
    ctx: &Context,
    out: &ConsolePrinter,
    answers_tenants: bool,
) -> Result<()> {
    let all: Vec<_> = list_listen_addresses(ctx)?
        .into_iter()
        .map(|(_, ip)| ip)
        .collect();
    let mut served = all
        .iter()
        .filter(|server| is_netpipe_dns_at(server.ip()))
        .peekable();
    if served.peek().is_none() && !answers_tenants {
        out.print_line(
            match (agent::query_status(&ctx.state_dir), all.is_empty()) {
                (Err(_), _) => {
                    "DNS is not served: the agent is not running; start it with: netpipe agent"
                }
                (_, true) => {
                    "DNS is not served: no bridge has an address; add one with: netpipe bridge add \
                 BRIDGE --address ADDRESS/LENGTH"
                }
                _ => "DNS is not served: see the agent's log",
            },
        );
    }
    for server in served {
        out.print_line(&format!("DNS is served at {}", server.ip()));
    }
    Ok(())
}
