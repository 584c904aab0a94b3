//! `netpipe service list`: prints the announced addresses together with the tenants' services.

use clap::Args;

use super::announced_address::{
    AnnouncedAddress, announced_address_to_json, next_announced_address_set, prefix_to_key_range,
    validate_service_name_chars,
};
use super::connect::KvConnectionArgs;
use super::key_changes::KeyRangeWatcher;
use super::prelude::*;
use super::print::WriteOutFormat;
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_registry::service_announcement::SERVICES_KEY_PREFIX;
use netpipe_spec::TenantName;
use netpipe_sys::signal::Interrupt;

#[derive(Debug, Args)]
pub struct ServiceListArgs {
    /// List only this service
    #[arg(value_parser = validate_service_name_chars)]
    name: Option<String>,
    /// List only the services of this tenant, without announced addresses
    #[arg(long, value_name = "NAME")]
    pub(super) tenant: Option<TenantName>,
}

/// Lists the services of tenants. The main program implements this, so that the store's commands
/// need not know tenants.
pub trait TenantServiceLister {
    fn list(
        &self,
        ctx: &Context,
        name: Option<&str>,
        tenant: Option<&TenantName>,
    ) -> Result<TenantServiceListOutput>;
    fn print_details(
        &self,
        ctx: &Context,
        name: &str,
        tenant: Option<&TenantName>,
        out: &ConsolePrinter,
    ) -> Result<()>;
}

pub struct TenantServiceListOutput {
    /// One JSON object for each service.
    pub json: Vec<serde_json::Value>,
    pub print_table: Box<dyn FnOnce(&ConsolePrinter)>,
}

impl ServiceListArgs {
    /// Fetches the announced addresses. The embedded store has none, because announcing needs a
    /// server.
    pub(super) fn fetch_announced_addresses(
        &self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
    ) -> Result<Vec<AnnouncedAddress>> {
        let Some(client_config) = connect.resolve_client_config(global)? else {
            return Ok(Vec::new());
        };

        let name = self.name.as_ref();
        let prefix = name.map_or_else(
            || SERVICES_KEY_PREFIX.into(),
            |name| format!("{SERVICES_KEY_PREFIX}{name}/"),
        );

        let server = KvServerConnector::new(client_config, connect.command_timeout)?;
        let addresses = server.connect_and_run(|remote| async move {
            next_announced_address_set(&mut KeyRangeWatcher::new(
                &remote,
                prefix_to_key_range(prefix),
            ))
            .await
        })?;
        Ok(addresses.into_iter().collect())
    }

    /// Lists the announced addresses and the tenants' services. If there are no tenant services,
    /// the output and errors are the same as for announced addresses alone.
    pub(super) fn run(
        self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
        printer: ResponsePrinter<'_>,
        tenants: &dyn TenantServiceLister,
    ) -> Result<()> {
        let out = printer.out;
        let tenant = self.tenant.as_ref();
        // While the store is unreachable, the tenants' services come from a local copy.
        let ctx = global.build_context(StoreAccessMode::Report, Interrupt::default());
        let tenant_services = ctx.and_then(|ctx| {
            let services = tenants.list(&ctx, self.name.as_deref(), tenant);
            let outcome = services.map(|services| (services, ctx.records.is_offline()));
            ctx.refresh_local_copy_and_print_warnings(
                &|warning| out.print_warning(warning),
                outcome,
            )
        });

        let (services, is_offline) = match tenant_services {
            Ok(listed) => listed,
            Err(error) => return self.print_announced_only(connect, global, printer, error),
        };

        // Announced addresses belong to no tenant, and cannot be read while the store is
        // unreachable. If there is nothing else to show, try anyway, so that the user sees that
        // error.
        let has_services = !services.json.is_empty();
        let skips_announced = tenant.is_some() || (is_offline && has_services);
        let announced_addresses = if skips_announced {
            Vec::new()
        } else {
            self.fetch_announced_addresses(connect, global)?
        };

        if !has_services {
            return printer.print(&announced_addresses);
        }
        print_announcements_and_services(&announced_addresses, services, printer)
    }

    /// Lists the announced addresses after listing the tenants' services has failed with `error`.
    /// Returns `error` instead with `--tenant`, or if the host uses the embedded store.
    fn print_announced_only(
        &self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
        printer: ResponsePrinter<'_>,
        error: Error,
    ) -> Result<()> {
        // Announced addresses are no substitute if the user asked about a tenant, and the embedded
        // store has none.
        if self.tenant.is_some() || connect.resolve_client_config(global)?.is_none() {
            return Err(error);
        }

        let announced_addresses = self.fetch_announced_addresses(connect, global)?;
        printer.out.print_warning(&format!("the tenants' services are not listed: {error}"));
        printer.print(&announced_addresses)
    }
}

fn print_announcements_and_services(
    announced_addresses: &Vec<AnnouncedAddress>,
    services: TenantServiceListOutput,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let out = printer.out;
    let announced_json = announced_addresses
        .iter()
        .map(|announced| serde_json::json!(announced_address_to_json(announced)));
    let entries = Vec::from_iter(announced_json.chain(services.json));

    // JSON can be requested in two ways: with netpipe's own option, or with etcdctl's
    // `--write-out`.
    if out.is_json() {
        out.print_json(&entries);
    } else if printer.format == WriteOutFormat::Json {
        ConsolePrinter::new(true).print_json_line(&entries);
    } else {
        if !announced_addresses.is_empty() {
            printer.print(announced_addresses)?;
            out.print_line("");
        }
        (services.print_table)(out);
    }
    Ok(())
}
