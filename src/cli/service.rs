//! Prints the tenants' services for `netpipe service list` and `show`.
//!
//! The subcommands are defined in the crate `kv-cli`, because they also handle addresses announced
//! in the store. That crate calls back into this file through `TenantServiceLister`.

use super::output_view::colourize_backend_state;
use netpipe_base::Result;
use netpipe_console::output::{ConsolePrinter, StatusColour, split_column_names};
use netpipe_context::Context;
use netpipe_kv_cli::{TenantServiceListOutput, TenantServiceLister};
use netpipe_observe::service::{AllServicesStatus, BackendView, ServiceView};
use netpipe_spec::{TenantName, comma_list_or_dash, escape_and_truncate};
use netpipe_tenants::ipam::tenant;

pub struct TenantServicePrinter;

impl TenantServiceLister for TenantServicePrinter {
    fn list(
        &self,
        ctx: &Context,
        name: Option<&str>,
        tenant: Option<&TenantName>,
    ) -> Result<TenantServiceListOutput> {
        if let Some(tenant) = tenant {
            // Fail if the tenant does not exist, instead of printing an empty table.
            tenant::require_local_overview(ctx, tenant)?;
        }

        let mut services = AllServicesStatus::read(ctx)?;
        services.all.retain(|service| {
            name.is_none_or(|filter| service.matches_name(filter))
                && tenant.is_none_or(|filter| *filter == service.tenant)
        });

        let views = fetch_connection_counts_and_ports(ctx, services)?;
        Ok(TenantServiceListOutput {
            json: views.iter().map(|service| serde_json::json!(service)).collect(),
            print_table: Box::new(move |out| print_backends_and_port_conflicts(&views, out)),
        })
    }

    fn print_details(
        &self,
        ctx: &Context,
        name: &str,
        tenant: Option<&TenantName>,
        out: &ConsolePrinter,
    ) -> Result<()> {
        let mut services = AllServicesStatus::read(ctx)?;
        if let Err(error) = services.retain_named_service(name, tenant) {
            // During an outage the service may only seem to be missing, so report the outage
            // instead.
            if services.all.is_empty()
                && let Some(outage) = ctx.records.outage_error()
            {
                return Err(outage);
            }
            return Err(error);
        }

        for service in fetch_connection_counts_and_ports(ctx, services)? {
            out.print_json(&service);
            out.print_line(service.name.as_str());
            out.print_field("tenant", &service.tenant);
            out.print_field("network", comma_list_or_dash(&service.network));
            out.print_field("addresses", comma_list_or_dash(&service.addresses));
            if !service.ports.is_empty() {
                out.print_field("ports", comma_list_or_dash(&service.ports));
            }
            for text in format_port_conflicts(&service) {
                out.print_field("conflict", out.colourize(StatusColour::Bad, &text));
            }
            out.print_field("backends", service.format_healthy_count());

            if service.backends.is_empty() {
                continue;
            }

            let format_row = |backend: &BackendView| {
                let mut row = format_backend_cells(backend, out).to_vec();
                row.insert(2, comma_list_or_dash(&backend.addresses));
                row
            };
            out.print_line("");
            let header = split_column_names("BACKEND HOST ADDRESSES STATE CONNECTIONS PORTS");
            out.print_table_to_fit(&header, &["PORTS"], service.backends.iter().map(format_row));
        }
        Ok(())
    }
}

/// Completes `services` with the reports of the backends' hosts, and returns the views to print.
fn fetch_connection_counts_and_ports(
    ctx: &Context,
    mut services: AllServicesStatus,
) -> Result<Vec<ServiceView>> {
    if ctx.records.is_offline() {
        ctx.warn(
            "the store is not responding, so other hosts' backends may be missing or out of date"
                .into(),
        );
    }
    services.fetch_connections_and_port_conflicts(ctx)?;
    Ok(services.all)
}

const TABLE_HEADER: &str = "SERVICE ADDRESS TENANT BACKEND HOST STATE CONNECTIONS PORTS";

fn format_table_rows(services: &[ServiceView], out: &ConsolePrinter) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for service in services {
        let name = service.name.to_string();
        let tenant = service.tenant.to_string();
        let service_cells = [name, comma_list_or_dash(&service.addresses), tenant];

        if service.backends.is_empty() {
            let placeholders = ["-"; 5].map(String::from);
            rows.push([&service_cells[..], &placeholders[..]].concat());
        }
        for backend in &service.backends {
            let backend_cells = format_backend_cells(backend, out);
            rows.push([&service_cells[..], &backend_cells[..]].concat());
        }
    }
    rows
}

fn format_backend_cells(backend: &BackendView, out: &ConsolePrinter) -> [String; 5] {
    let connections = backend.connections.map(|count| count.to_string());
    [
        backend.target.clone(),
        backend.host.clone(),
        colourize_backend_state(backend.state, out),
        connections.unwrap_or_else(|| "unknown".into()),
        comma_list_or_dash(&backend.ports),
    ]
}

fn print_backends_and_port_conflicts(services: &[ServiceView], out: &ConsolePrinter) {
    let has_single_tenant = services.windows(2).all(|pair| pair[0].tenant == pair[1].tenant);
    let mut hideable = vec!["PORTS"];
    if has_single_tenant {
        hideable.push("TENANT");
    }
    out.print_table_to_fit(
        &split_column_names(TABLE_HEADER),
        &hideable,
        format_table_rows(services, out),
    );

    for service in services {
        for text in format_port_conflicts(service) {
            out.print_warning(&format!("service `{}`: {text}", service.name));
        }
    }
}

fn format_port_conflicts(service: &ServiceView) -> impl Iterator<Item = String> {
    service.conflicts.iter().map(|conflict| {
        let port = conflict.port;
        let protocol = conflict.protocol;
        let host = escape_and_truncate(&conflict.host);
        format!("port {port}/{protocol} is taken on host `{host}` by {}", conflict.holder)
    })
}
