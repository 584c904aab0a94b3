//! The `netpipe dns` command, which shows the DNS records of containers and services.
//!
//! It answers from netpipe's records, without sending a query. A tenant's names are served at the
//! gateways of its networks, and those without a tenant at the addresses of the host's bridges.

use clap::Args;

use super::RunCommand;
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode, agent, setup_state};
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
        let all_tables = NameTablesByTenant::read(ctx)?;
        let is_selected =
            |table: &&NameTable| self.tenant.is_none() || table.tenant() == self.tenant.as_ref();
        let selected_tables: Vec<_> = all_tables.all_name_tables().filter(is_selected).collect();
        if let Some(tenant) = &self.tenant
            && selected_tables.is_empty()
        {
            let error = Error::not_found(format!("no such tenant: {tenant}"));
            return Err(error.with_hint("list the tenants with: netpipe tenant list"));
        }

        let records: Vec<_> = selected_tables
            .iter()
            .flat_map(|table| self.find_matching_records(&all_tables, table))
            .collect();
        if let Some(name) = &self.name
            && records.is_empty()
        {
            let name = netpipe_spec::escape_and_truncate(name);
            let error = Error::not_found(format!("there is no DNS record for `{name}`"));
            return Err(error.with_hint("list the DNS records with: netpipe dns"));
        }

        print_records(records, out);
        if self.name.is_none() && !out.is_json() {
            self.print_server_addresses(ctx, &all_tables, &selected_tables, out)?;
        }
        Ok(())
    }
}

fn print_records(records: Vec<&NameRecord>, out: &ConsolePrinter) {
    let has_tenants = records.iter().any(|record| record.tenant.is_some());
    let columns =
        if has_tenants { "NAME NETWORK ADDRESS HOST TENANT" } else { "NAME NETWORK ADDRESS HOST" };

    out.print_json_or_table(columns, records.into_iter(), |record| {
        let network = record.network.clone().unwrap_or_default();
        let host = if record.is_service { "(service)".into() } else { record.host.clone() };
        let mut row = vec![record.name.clone(), network, record.address.to_string(), host];
        if has_tenants {
            let tenant = record.tenant.as_ref().map(ToString::to_string);
            row.push(tenant.unwrap_or_default());
        }
        row
    });
}

impl ListDnsRecordsCommand {
    fn print_server_addresses(
        &self,
        ctx: &Context,
        all_tables: &NameTablesByTenant,
        selected_tables: &[&NameTable],
        out: &ConsolePrinter,
    ) -> Result<()> {
        let tenants: Vec<_> = selected_tables.iter().filter_map(|table| table.tenant()).collect();
        let serves_tenants = !tenants.is_empty() && server::is_dns_enabled_on_host(ctx);

        if serves_tenants {
            for tenant in tenants {
                out.print_line(&format!(
                    "DNS is served for {tenant} at {}",
                    join_with_commas(all_tables.tenant_gateways(tenant))
                ));
            }
        }
        // The host's own listen addresses serve the records without a tenant. Omit them only if the
        // user asked for one tenant, and its gateways were just printed.
        let is_complete = self.tenant.is_some() && serves_tenants;
        if !is_complete {
            probe_and_print_listen_addresses(ctx, out, serves_tenants)?;
        }
        Ok(())
    }

    /// Returns the records in `table` that match the NAME argument (a name, an address or
    /// `tasks.SERVICE`), or all records if NAME was omitted.
    fn find_matching_records<'n>(
        &self,
        all_tables: &NameTablesByTenant,
        table: &'n NameTable,
    ) -> Vec<&'n NameRecord> {
        let Some(name) = &self.name else {
            return table.list_answerable_name_records().collect();
        };
        // A real query prefers the records in its client's subnet, but this command has no client.
        let client_subnet = None;
        if let Ok(ip) = name.parse() {
            return table.reverse_lookup(ip, None).into_iter().collect();
        }

        // The name `tasks.SERVICE` has no record of its own. It resolves to the service's healthy
        // backend containers, except those on drained or unreachable hosts.
        table
            .find(name, client_subnet)
            .or_else(|| all_tables.excluded_hosts.resolve_tasks_name(table, name))
            .unwrap_or_default()
    }
}

/// Prints each of the host's listen addresses at which netpipe's DNS server responds. If none
/// responds and no tenant is served either, prints the likely reason.
fn probe_and_print_listen_addresses(
    ctx: &Context,
    out: &ConsolePrinter,
    serves_tenants: bool,
) -> Result<()> {
    let listen_addresses: Vec<_> =
        list_listen_addresses(ctx)?.into_iter().map(|(_, ip)| ip).collect();
    let mut responding =
        listen_addresses.iter().filter(|server| is_netpipe_dns_at(server.ip())).peekable();

    if responding.peek().is_none() && !serves_tenants {
        let explanation = if agent::query_status(&ctx.state_dir).is_err() {
            let command = setup_state::choose_agent_start_command(&ctx.state_dir);
            &format!("DNS is not served: the agent is not running; start it with: {command}")
        } else if listen_addresses.is_empty() {
            "DNS is not served: no bridge has an address; add one with: netpipe bridge add \
                 BRIDGE --address ADDRESS/LENGTH"
        } else {
            "DNS is not served: see the agent's log"
        };
        out.print_line(explanation);
    }
    for server in responding {
        out.print_line(&format!("DNS is served at {}", server.ip()));
    }
    Ok(())
}
