//! The `netpipe list` command, which prints a table of attachments. A row combines the record with
//! what the kernel says now. The kernels of other hosts cannot be asked, so their rows show a dash.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::Value;

use super::RunCommand;
use super::output_view::AttachmentDetailsLookup;
use netpipe_base::{ErrorKind, Result, unix_now_secs};
use netpipe_console::output::{ConsolePrinter, StatusColour, split_column_names};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::list::{self, KernelLinkState, ListedAttachment};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    LinkKind, TargetArg, TenantName, comma_list_or_dash, escape_and_truncate, join_with_commas,
};
use netpipe_tenants::ipam::tenant;

/// List the attachments (container interfaces) of this host and their state
///
/// STATE is `active`, or `pending` or `detaching` while a command changes the attachment. If such a
/// command was killed, the next command on the target or `netpipe gc` cleans up. KERNEL is `up`,
/// `down`, `missing`, `unplugged` if the host's end is not in its bridge, or `unknown` if the
/// container engine does not respond. A veth pair between two containers has a line for each end.
/// The columns TENANT, PORTS, SERVICES and ALIASES appear if an attachment has a value for them.
///
/// A narrow terminal shows fewer columns, but names are never shortened. Piped output has all
/// columns, unless COLUMNS is set.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe ls
  netpipe ls --all-hosts --tenant acme")]
pub struct ListAttachmentsCommand {
    /// List only the attachments of this target
    target: Option<TargetArg>,
    /// List only the attachments to the networks of this tenant
    #[arg(long, value_name = "NAME")]
    tenant: Option<TenantName>,
    /// Include the attachments of the other hosts of the fabric or store, with a HOST column; their
    /// KERNEL column shows `-`
    #[arg(long)]
    all_hosts: bool,
}

impl RunCommand for ListAttachmentsCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let attachments = self.find_attachments(ctx)?;
        let lookup = AttachmentDetailsLookup::read(
            ctx,
            attachments.iter().map(|attachment| &attachment.record),
        )?;
        let views: Vec<_> =
            attachments.iter().map(|attachment| attachment_to_json(attachment, &lookup)).collect();
        out.print_json(&views);

        self.print_table(ctx, &attachments, out);
        Ok(())
    }
}

impl ListAttachmentsCommand {
    fn matches_tenant(&self, record: &AttachmentRecord) -> bool {
        self.tenant.is_none() || record.tenant == self.tenant
    }

    /// Lists `records`, the attachments that have the TARGET argument as an alias. Attachments on
    /// other hosts are listed only with `--all-hosts`; otherwise a warning names those hosts.
    fn list_attachments_matching_alias(
        &self,
        ctx: &Context,
        records: Vec<AttachmentRecord>,
    ) -> Result<Vec<ListedAttachment>> {
        let (local_records, remote_records): (Vec<_>, Vec<_>) = records
            .into_iter()
            .filter(|record| self.matches_tenant(record))
            .partition(|record| record.owner.host == ctx.host);
        let mut attachments = list::read_attachment_link_states(ctx, local_records)?;

        if self.all_hosts {
            // `None` selects no particular target, so the closure alone picks the attachments.
            attachments.extend(list::remote_attachments(ctx, None, |record| {
                remote_records.contains(record)
            })?);
        } else if !remote_records.is_empty() {
            let hosts: BTreeSet<_> = remote_records
                .iter()
                .map(|record| escape_and_truncate(&record.owner.host))
                .collect();
            ctx.warn(format!("to list those on {}, add --all-hosts", join_with_commas(hosts)));
        }
        Ok(attachments)
    }

    /// Returns the attachments that TARGET, `--tenant` and `--all-hosts` select. A TARGET that
    /// names no container is tried as an alias.
    fn find_attachments(&self, ctx: &Context) -> Result<Vec<ListedAttachment>> {
        if let Some(name) = &self.tenant {
            // Called only for its error if the tenant does not exist.
            tenant::require_local_overview(ctx, name)?;
        }

        let target = match &self.target {
            Some(arg) => Some(ctx.resolve_target_arg(arg)?),
            None => None,
        };
        let target = target.as_ref();

        // If TARGET is an alias, its attachments are the whole answer. `host` is never tried as an
        // alias.
        let alias_matches = match &self.target {
            None | Some(TargetArg::HostWord) => Vec::new(),
            Some(arg) => ctx.find_by_alias_if_no_target(
                &arg.clone().into_target_with_host_as_container_name(),
            )?,
        };
        if !alias_matches.is_empty() {
            return self.list_attachments_matching_alias(ctx, alias_matches);
        }

        let mut attachments = if self.all_hosts {
            list::remote_attachments(ctx, target, |record| self.matches_tenant(record))?
        } else {
            Vec::new()
        };
        match list::local_attachments(ctx, target) {
            Ok(mut local) => {
                local.retain(|attachment| self.matches_tenant(&attachment.record));
                attachments.extend(local);
            }
            // A target that exists only on another host is not an error.
            Err(error) if error.kind() == ErrorKind::NotFound && !attachments.is_empty() => {}
            Err(error) => return Err(error),
        }

        // Group the rows by host. The sort is stable, so each host's rows keep their order.
        attachments.sort_by(|a, b| a.record.owner.host.cmp(&b.record.owner.host));
        Ok(attachments)
    }

    fn print_table(&self, ctx: &Context, attachments: &[ListedAttachment], out: &ConsolePrinter) {
        let mut extra_columns = Vec::from(OPTIONAL_COLUMNS);
        extra_columns.retain(|column| column.has_value_for_any(attachments));

        let mut header = split_column_names(TABLE_HEADER);
        header.extend(extra_columns.iter().map(|column| column.heading));
        if self.all_hosts {
            header.insert(HOST_COLUMN_INDEX, "HOST");
        }

        let rows = build_rows(attachments);
        let formatted_rows = rows.iter().map(|&AttachmentRow { record, kernel }| {
            let is_local = record.owner.host == ctx.host;
            let mut cells = format_attachment_row(record, is_local.then_some(kernel), out);
            for column in &extra_columns {
                cells.push((column.format_cell)(record));
            }
            if self.all_hosts {
                cells.insert(HOST_COLUMN_INDEX, record.owner.host.clone());
            }
            cells
        });
        out.print_table_to_fit(&header, &hideable_columns(&rows, &ctx.host), formatted_rows);
    }
}

fn attachment_to_json(attachment: &ListedAttachment, lookup: &AttachmentDetailsLookup) -> Value {
    let mut view = lookup.attachment_to_json(&attachment.record);
    view["kernel"] = attachment.kernel.as_str().into();
    if let Some((_, kernel)) = &attachment.peer {
        view["peer_kernel"] = kernel.as_str().into();
    }
    view
}

const TABLE_HEADER: &str = "TARGET IFNAME LINK ADDRESSES NETWORK STATE KERNEL";

/// The text that `comma_list_or_dash` puts in a cell without a value.
const EMPTY_CELL: &str = "-";

const HOST_COLUMN_INDEX: usize = 1;

/// A column that appears only if some attachment has a value for it.
struct OptionalColumn {
    heading: &'static str,
    format_cell: fn(&AttachmentRecord) -> String,
}

const OPTIONAL_COLUMNS: [OptionalColumn; 4] = [
    OptionalColumn { heading: "TENANT", format_cell: |record| comma_list_or_dash(&record.tenant) },
    OptionalColumn { heading: "PORTS", format_cell: |record| comma_list_or_dash(&record.publish) },
    OptionalColumn {
        heading: "SERVICES",
        format_cell: |record| comma_list_or_dash(record.services().map(|service| &service.name)),
    },
    OptionalColumn {
        heading: "ALIASES",
        // `record.service` is not a load-balanced service. It is the container's Compose service,
        // whose name is automatically a DNS name.
        format_cell: |record| comma_list_or_dash(record.aliases.iter().chain(&record.service)),
    },
];

impl OptionalColumn {
    fn has_value_for_any(&self, attachments: &[ListedAttachment]) -> bool {
        attachments.iter().any(|attachment| (self.format_cell)(&attachment.record) != EMPTY_CELL)
    }
}

struct AttachmentRow<'a> {
    record: &'a AttachmentRecord,
    kernel: KernelLinkState,
}

fn build_rows(attachments: &[ListedAttachment]) -> Vec<AttachmentRow<'_>> {
    let mut rows = Vec::new();
    for attachment in attachments {
        rows.push(AttachmentRow { record: &attachment.record, kernel: attachment.kernel });
        if let Some((record, kernel)) = &attachment.peer {
            rows.push(AttachmentRow { record, kernel: *kernel });
        }
    }
    rows
}

/// Returns the columns that a narrow terminal may hide, least useful first.
fn hideable_columns(rows: &[AttachmentRow<'_>], local_host: &str) -> Vec<&'static str> {
    let mut columns = Vec::new();

    // The columns that tell nothing new are hidden first: those that repeat `NETWORK` in every row,
    // and those in which no row shows a fault.
    if rows.iter().all(|row| is_link_column_same_as_network(row.record)) {
        columns.push("LINK");
    }
    if rows.iter().all(|row| !row.record.is_unfinished()) {
        columns.push("STATE");
    }
    // Rows of other hosts have no kernel state, so they are no reason to keep the `KERNEL` column.
    if rows
        .iter()
        .all(|row| row.kernel == KernelLinkState::Up || row.record.owner.host != local_host)
    {
        columns.push("KERNEL");
    }
    if rows.iter().all(|row| is_tenant_column_same_as_network(row.record)) {
        columns.push("TENANT");
    }

    // These columns can always be hidden, so TENANT may be listed twice.
    columns.extend(["ALIASES", "IFNAME", "TENANT"]);
    columns
}

fn is_link_column_same_as_network(record: &AttachmentRecord) -> bool {
    // The link of a routed attachment is shown as `net:NETWORK`.
    record.kind == LinkKind::Routed
        || record.link_name_for_display() == comma_list_or_dash(&record.network)
}

fn is_tenant_column_same_as_network(record: &AttachmentRecord) -> bool {
    comma_list_or_dash(&record.tenant) == comma_list_or_dash(&record.network)
}

/// Formats the cells of the fixed columns. `kernel` is the link's state, or `None` for an
/// attachment on another host.
fn format_attachment_row(
    record: &AttachmentRecord,
    kernel: Option<KernelLinkState>,
    out: &ConsolePrinter,
) -> Vec<String> {
    let colour = if record.is_unfinished() { StatusColour::Warn } else { StatusColour::Good };
    let state = out.colourize(colour, record.state_label());
    let kernel = kernel.map(|kernel| match kernel {
        KernelLinkState::Up => out.colourize(StatusColour::Good, kernel.as_str()),
        _ => out.colourize(StatusColour::Bad, kernel.as_str()),
    });

    let addresses = record.static_and_leased_addresses().into_iter().map(|ip| {
        if record.leasing.is_address_expired(&ip, unix_now_secs()) {
            out.colourize(StatusColour::Bad, &format!("{ip}(expired)"))
        } else {
            ip.to_string()
        }
    });

    vec![
        record.owner.target.to_string(),
        record.owner.ifname.to_string(),
        record.link_name_for_display(),
        comma_list_or_dash(addresses),
        comma_list_or_dash(&record.network),
        state,
        comma_list_or_dash(kernel),
    ]
}
