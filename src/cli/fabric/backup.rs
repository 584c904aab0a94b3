//! The `netpipe fabric backup` and `netpipe fabric restore` commands.

use std::path::Path;

use serde_json::json;

use super::enrolment::{PendingManPages, print_agent_reminder_if_needed};
use netpipe_base::{Error, Result};
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::StoreAccessMode;
use netpipe_fabric::{UnderlayOptions, not_in_fabric_error};
use netpipe_spec::join_with_commas;
use netpipe_sys::signal::Interrupt;

pub(super) fn save_backup(global: &GlobalOptions, out: &ConsolePrinter, file: &Path) -> Result<()> {
    if file == Path::new("-") {
        return Err(
            Error::usage("a backup cannot be written to stdout").with_hint("specify a file name")
        );
    }

    let ctx = global.build_context(StoreAccessMode::Read, Interrupt::default())?;
    let saved = netpipe_fabric::backup::write_and_record_backup(&ctx, file)?;
    for warning in ctx.take_warnings() {
        out.print_warning(&warning);
    }

    let line =
        format!("saved: {}, with the CA and {} keys of the store", file.display(), saved.keys);
    out.print_json_or_line(&saved, &line);
    Ok(())
}

pub(super) fn restore_from_backup(
    global: &GlobalOptions,
    out: &ConsolePrinter,
    file: &Path,
    underlay: UnderlayOptions,
) -> Result<()> {
    let interrupt = Interrupt::install_handlers()?;
    let man_pages = PendingManPages::start_rendering();
    let restored = netpipe_fabric::backup::restore(global, file, underlay, &interrupt)?;
    man_pages.install_if_enrolment_installed_units(&restored.enrolment, out);

    let ctx = &restored.enrolment.ctx;
    let missing_hosts = &restored.missing;
    let membership = ctx.membership.as_ref().ok_or_else(not_in_fabric_error)?;
    for warning in ctx.take_warnings() {
        out.print_warning(&warning);
    }
    let view = json!({
    "host": membership.name,
    "address": membership.address,
    "backup_at": restored.backup_at,
    "hosts": restored.hosts,
    "missing": missing_hosts,
    });
    let mut line = format!(
        "restored: the fabric, with {} at {} as its manager",
        membership.name, membership.address
    );
    if !restored.hosts.is_empty() {
        line = format!("{line}, and the hosts {}", join_with_commas(&restored.hosts));
    }
    out.print_json_or_line(&view, &line);

    if !missing_hosts.is_empty() {
        out.print_warning(&format!(
            "these hosts have not reconnected yet: {}. A host reconnects automatically when its \
             agent is running; a host that is behind NAT or has a new address may need `netpipe \
             fabric join TOKEN` again. Remove a permanently lost host with `netpipe host del \
             HOST`",
            join_with_commas(missing_hosts)
        ));
    }
    print_agent_reminder_if_needed(&restored.enrolment, out);
    Ok(())
}
