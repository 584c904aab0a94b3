//! The tenants' services in `netpipe service list` and `show`. The crate `kv-cli` has the subcommands, because they
//! share their name and options with the announced addresses.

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
            tenant::require_local_overview(ctx, tenant)?;
        }
        let mut services = AllServicesStatus::read(ctx)?;
        services.all.retain(|one| {
            name.is_none_or(|it| one.matches_name(it)) && tenant.is_none_or(|it| *it == one.tenant)
        });
        let all = fetch_connection_counts_and_ports(ctx, services)?;
        Ok(TenantServiceListOutput {
            json: all.iter().map(|one| serde_json::json!(one)).collect(),
            print_table: Box::new(move |out| print_backends_and_port_conflicts(&all, out)),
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
            let is_unknown = services.all.is_empty();
            return Err(ctx
                .records
                .outage_error()
                .filter(|_| is_unknown)
                .unwrap_or(error));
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
            format_port_conflicts(&service).for_each(|text| {
                out.print_field("conflict", out.colourize(StatusColour::Bad, &text));
            });
            out.print_field("backends", service.format_healthy_count());
            if service.backends.is_empty() {
                continue;
            }
            let row = |backend: &BackendView| {
                let mut row = format_backend_cells(backend, out).to_vec();
                row.insert(2, comma_list_or_dash(&backend.addresses));
                row
            };
            out.print_line("");
            let head = split_column_names("BACKEND HOST ADDRESSES STATE CONNECTIONS PORTS");
            out.print_table_to_fit(&head, &["PORTS"], service.backends.iter().map(row));
        }
        Ok(())
    }
}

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
    services.fetch_host_reports(ctx)?;
    Ok(services.all)
}

const TABLE_HEADER: &str = "SERVICE ADDRESS TENANT BACKEND HOST STATE CONNECTIONS PORTS";

/// A row for each backend, and one for a service without any.
fn format_table_rows(all: &[ServiceView], out: &ConsolePrinter) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for service in all {
        let name = service.name.to_string();
        let tenant = service.tenant.to_string();
        let start = [name, comma_list_or_dash(&service.addresses), tenant];
        let mut ends = Vec::from_iter(
            service
                .backends
                .iter()
                .map(|one| format_backend_cells(one, out)),
        );
        if ends.is_empty() {
            ends.push(["-"; 5].map(String::from));
        }
        rows.extend(ends.iter().map(|end| [&start[..], end].concat()));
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

fn print_backends_and_port_conflicts(all: &[ServiceView], out: &ConsolePrinter) {
    let mut spare = vec!["PORTS"];
    spare.extend(
        all.windows(2)
            .all(|it| it[0].tenant == it[1].tenant)
            .then_some("TENANT"),
    );
    out.print_table_to_fit(
        &split_column_names(TABLE_HEADER),
        &spare,
        format_table_rows(all, out),
    );
    for service in all {
        for text in format_port_conflicts(service) {
            out.print_warning(&format!("service `{}`: {text}", service.name));
        }
    }
}

fn format_port_conflicts(service: &ServiceView) -> impl Iterator<Item = String> {
    service.conflicts.iter().map(|one| {
        let port = one.port;
        let protocol = one.protocol;
        let host = escape_and_truncate(&one.host);
        format!(
            "port {port}/{protocol} is taken on host `{host}` by {}",
            one.holder
        )
    })
}
