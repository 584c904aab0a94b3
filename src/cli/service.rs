//! The tenants' services in `netpipe service list` and `show`. The crate `kv` has the subcommands, because they
//! share their name and options with the announced addresses.

use super::view::toned_state;
use netpipe_base::Result;
use netpipe_console::output::{Output, Tone, columns};
use netpipe_context::Context;
use netpipe_kv::{ServiceList, TenantServices};
use netpipe_observe::service::{Backend, Service, Services};
use netpipe_spec::{TenantName, commas, shown};
use netpipe_tenants::ipam::tenant;

pub struct OfTenants;

impl TenantServices for OfTenants {
    fn list(
        &self,
        ctx: &Context,
        name: Option<&str>,
        tenant: Option<&TenantName>,
    ) -> Result<ServiceList> {
        if let Some(tenant) = tenant {
            tenant::find(ctx, tenant)?;
        }
        let mut services = Services::read(ctx)?;
        services.all.retain(|one| {
            name.is_none_or(|it| one.is_called(it)) && tenant.is_none_or(|it| *it == one.tenant)
        });
        let all = completed(ctx, services)?;
        Ok(ServiceList {
            json: all.iter().map(|one| serde_json::json!(one)).collect(),
            print_table: Box::new(move |out| table(&all, out)),
        })
    }

    fn show(
        &self,
        ctx: &Context,
        name: &str,
        tenant: Option<&TenantName>,
        out: &Output,
    ) -> Result<()> {
        let mut services = Services::read(ctx)?;
        if let Err(error) = services.choose(name, tenant) {
            let is_unknown = services.all.is_empty();
            return Err(ctx.records.outage().filter(|_| is_unknown).unwrap_or(error));
        }
        for service in completed(ctx, services)? {
            out.json(&service);
            out.line(service.name.as_str());
            out.field("tenant", &service.tenant);
            out.field("network", commas(&service.network));
            out.field("addresses", commas(&service.addresses));
            if !service.ports.is_empty() {
                out.field("ports", commas(&service.ports));
            }
            conflicts(&service).for_each(|text| out.field("conflict", out.toned(Tone::Bad, &text)));
            out.field("backends", service.health());
            if service.backends.is_empty() {
                continue;
            }
            let row = |backend: &Backend| {
                let mut row = cells(backend, out).to_vec();
                row.insert(2, commas(&backend.addresses));
                row
            };
            out.line("");
            let head = columns("BACKEND HOST ADDRESSES STATE CONNECTIONS PORTS");
            out.table_sparing(&head, &["PORTS"], service.backends.iter().map(row));
        }
        Ok(())
    }
}

fn completed(ctx: &Context, mut services: Services) -> Result<Vec<Service>> {
    if ctx.records.is_offline() {
        ctx.warn(
            "the store is not responding, so other hosts' backends may be missing or out of date"
                .into(),
        );
    }
    services.ask(ctx)?;
    Ok(services.all)
}

const HEAD: &str = "SERVICE ADDRESS TENANT BACKEND HOST STATE CONNECTIONS PORTS";

/// A row for each backend, and one for a service without any.
fn rows(all: &[Service], out: &Output) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for service in all {
        let (name, tenant) = (service.name.to_string(), service.tenant.to_string());
        let start = [name, commas(&service.addresses), tenant];
        let mut ends = Vec::from_iter(service.backends.iter().map(|one| cells(one, out)));
        if ends.is_empty() {
            ends.push(["-"; 5].map(String::from));
        }
        rows.extend(ends.iter().map(|end| [&start[..], end].concat()));
    }
    rows
}

fn cells(backend: &Backend, out: &Output) -> [String; 5] {
    let connections = backend.connections.map(|count| count.to_string());
    [
        backend.target.clone(),
        backend.host.clone(),
        toned_state(backend.state, out),
        connections.unwrap_or_else(|| "unknown".into()),
        commas(&backend.ports),
    ]
}

fn table(all: &[Service], out: &Output) {
    let mut spare = vec!["PORTS"];
    spare.extend(
        all.windows(2)
            .all(|it| it[0].tenant == it[1].tenant)
            .then_some("TENANT"),
    );
    out.table_sparing(&columns(HEAD), &spare, rows(all, out));
    for service in all {
        for text in conflicts(service) {
            out.warn(&format!("service `{}`: {text}", service.name));
        }
    }
}

fn conflicts(service: &Service) -> impl Iterator<Item = String> {
    service.conflicts.iter().map(|one| {
        let (port, protocol, host) = (one.port, one.protocol, shown(&one.host));
        format!(
            "port {port}/{protocol} is taken on host `{host}` by {}",
            one.holder
        )
    })
}
