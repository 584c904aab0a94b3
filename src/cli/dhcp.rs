//! The `netpipe dhcp` commands, which list, renew and release leases.
//!
//! Without the agent, `netpipe dhcp hold` runs a process that renews the leases. The code calls it
//! the *renewer*, and the output the *holder*.

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use serde_json::json;

use super::RunCommand;
use super::output_view::AttachmentView;
use netpipe_attach::dhcp::renewer::RenewerExitReason;
use netpipe_attach::dhcp::{self, renewer_process};
use netpipe_base::{Result, unix_now_secs};
use netpipe_console::output::{ConsolePrinter, StatusColour, split_column_names};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_registry::lease::{AddressLease, INFINITE_LEASE_SECS, LeaseKind};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IfName, Target, comma_list_or_dash};

/// List, renew and release DHCP leases
///
/// The kernel removes an address when its lease expires. A running agent renews every lease in
/// time, and applies changes from the server. Without the agent, `hold` renews the leases of one
/// attachment, and releases them when the container stops, or on SIGINT or SIGTERM. `netpipe attach
/// --hold` does the same right after attaching. `netpipe check --repair` requests an expired lease
/// again, preferring the same address, and restarts the background process of `hold`.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  netpipe attach --hold web br0 dhcp
  netpipe dhcp list
  netpipe dhcp hold web
  netpipe dhcp hold --background web np0
  netpipe dhcp renew web
  netpipe dhcp release web")]
pub enum DhcpCommand {
    /// List the DHCP leases, their remaining time, and the process that renews them
    #[command(visible_alias = "ls")]
    List {
        /// List only the leases of this target
        target: Option<Target>,
    },
    /// Keep renewing the leases of an attachment until its container stops
    Hold {
        #[command(flatten)]
        which: DhcpAttachmentArgs,
        /// Continue in a background process
        #[arg(long)]
        background: bool,
    },
    /// Renew the leases now, keeping the same addresses if possible
    Renew(DhcpAttachmentArgs),
    /// Release the leases and remove their addresses, but keep the attachment
    Release(DhcpAttachmentArgs),
}

/// The attachment.
#[derive(Debug, Args)]
pub struct DhcpAttachmentArgs {
    /// The container or other target, as in `netpipe attach`
    target: Target,
    /// The interface in the container [default: the only interface with leases]
    ifname: Option<IfName>,
}

/// Where the leases of a new attachment are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RenewerProcessMode {
    /// Renew the leases in this process, until the target stops
    Foreground,
    /// Renew the leases in a background process
    Background,
}

#[derive(Serialize)]
struct LeaseView<'a> {
    target: String,
    ifname: &'a str,
    #[serde(flatten)]
    lease: &'a AddressLease,
    /// The lease's remaining seconds, or `None` for an infinite lease.
    left: Option<u32>,
    /// The PID of the process that renews the lease, if any.
    holder: Option<u32>,
}

impl RunCommand for DhcpCommand {
    fn store_access(&self) -> StoreAccessMode {
        match self {
            Self::List { .. } => StoreAccessMode::Read,
            // `dhcp hold` must also work while the store is unreachable: a link that was repaired
            // during the outage needs its leases renewed.
            Self::Hold { .. } => StoreAccessMode::RESTORE,
            // The other commands may change the addresses, which needs the store itself.
            _ => StoreAccessMode::Claim,
        }
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::List { target } => print_leases(ctx, out, target.as_ref()),
            Self::Hold { which: attachment, background } => {
                let process_mode = if background {
                    RenewerProcessMode::Background
                } else {
                    RenewerProcessMode::Foreground
                };
                let attachment_id = attachment.resolve_attachment_id(ctx)?;
                run_or_spawn_lease_renewer(ctx, out, &attachment_id, process_mode)
            }
            Self::Renew(attachment) => {
                let record = dhcp::renew_leases(ctx, &attachment.resolve_attachment_id(ctx)?)?;
                print_leased_addresses(&record, "renewed", out);
                Ok(())
            }
            Self::Release(attachment) => {
                let record = dhcp::release_leases(ctx, &attachment.resolve_attachment_id(ctx)?)?;
                print_leased_addresses(&record, "released", out);
                Ok(())
            }
        }
    }
}

impl DhcpAttachmentArgs {
    fn resolve_attachment_id(&self, ctx: &Context) -> Result<AttachmentId> {
        dhcp::select_leased_attachment(
            ctx,
            &ctx.resolve_compose_service(&self.target)?,
            self.ifname.as_ref(),
        )
    }
}

fn print_leased_addresses(record: &AttachmentRecord, verb: &str, out: &ConsolePrinter) {
    let target = &record.owner.target;
    let ifname = &record.owner.ifname;
    let addresses = comma_list_or_dash(record.leasing.addresses());

    let line = format!("{verb}: {target} {ifname} with {addresses}");
    out.print_json_or_line(&AttachmentView::from(record), &line);
}

/// Keeps an attachment's leases renewed. In foreground mode, blocks until the renewal ends; in
/// background mode, starts a renewer process and returns.
pub fn run_or_spawn_lease_renewer(
    ctx: &Context,
    out: &ConsolePrinter,
    attachment_id: &AttachmentId,
    process_mode: RenewerProcessMode,
) -> Result<()> {
    let target = &attachment_id.target;
    let ifname = &attachment_id.ifname;

    if process_mode == RenewerProcessMode::Background {
        let pid = renewer_process::start_in_background(ctx, attachment_id)?;
        let view = json!({ "target": target.to_string(), "ifname": ifname, "holder": pid });
        let line = format!("holding: {target} {ifname} by process {pid}");
        out.print_json_or_line(&view, &line);
        return Ok(());
    }

    let exit_reason =
        renewer_process::run_in_foreground(ctx, attachment_id, &|text| out.print_line(text))?;
    let view = json!({ "target": target.to_string(), "ifname": ifname, "end": exit_reason });
    let reason = match exit_reason {
        RenewerExitReason::Gone => "its target no longer exists",
        RenewerExitReason::Detached => "it was detached",
        RenewerExitReason::Stopped => "stopped",
    };
    out.print_json_or_line(&view, &format!("ended: {target} {ifname}: {reason}"));
    Ok(())
}

const TABLE_HEADER: &str = "TARGET IFNAME KIND ADDRESS SERVER LEFT HOLDER";

fn format_time_left(seconds: u32, out: &ConsolePrinter) -> String {
    match seconds {
        INFINITE_LEASE_SECS => "forever".to_owned(),
        0 => out.colourize(StatusColour::Bad, "over"),
        left => format!("{left} s"),
    }
}

fn print_leases(ctx: &Context, out: &ConsolePrinter, target: Option<&Target>) -> Result<()> {
    let records = dhcp::list_leased_attachments(ctx, target)?;
    let now = unix_now_secs();

    let mut views = Vec::new();
    let mut table_rows = Vec::new();
    for record in &records {
        let renewer_pid = renewer_process::find_renewer_or_agent_pid(ctx, record);
        table_rows.extend(format_lease_rows(record, renewer_pid, now, out));
        views.extend(build_lease_views(record, renewer_pid, now));
    }

    out.print_json(&views);
    out.print_table(&split_column_names(TABLE_HEADER), table_rows);
    Ok(())
}

/// Returns a table row for each lease of an attachment, and a row of dashes for each requested kind
/// of lease that was not obtained.
fn format_lease_rows(
    record: &AttachmentRecord,
    renewer_pid: Option<u32>,
    now: u64,
    out: &ConsolePrinter,
) -> Vec<Vec<String>> {
    let format_row = |kind: LeaseKind, lease: Option<&AddressLease>| {
        let time_left = lease.map(|lease| format_time_left(lease.remaining_secs(now), out));
        vec![
            record.owner.target.to_string(),
            record.owner.ifname.to_string(),
            kind.to_string(),
            comma_list_or_dash(lease.map(|lease| lease.address)),
            comma_list_or_dash(lease.and_then(|lease| lease.server)),
            comma_list_or_dash(time_left),
            comma_list_or_dash(renewer_pid),
        ]
    };

    let mut rows = Vec::new();
    for &kind in &record.leasing.requested_kinds {
        let leases: Vec<_> = record.leasing.leases_of_kind(kind).collect();
        if leases.is_empty() {
            rows.push(format_row(kind, None));
        }
        for lease in leases {
            rows.push(format_row(kind, Some(lease)));
        }
    }
    rows
}

fn build_lease_views(
    record: &AttachmentRecord,
    renewer_pid: Option<u32>,
    now: u64,
) -> Vec<LeaseView<'_>> {
    let mut views = Vec::new();
    for lease in &record.leasing.leases {
        let seconds_left = lease.remaining_secs(now);
        views.push(LeaseView {
            target: record.owner.target.to_string(),
            ifname: record.owner.ifname.as_str(),
            left: (seconds_left != INFINITE_LEASE_SECS).then_some(seconds_left),
            holder: renewer_pid,
            lease,
        });
    }
    views
}
