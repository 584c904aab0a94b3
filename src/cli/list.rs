//! `netpipe list`

use std::collections::BTreeSet;

use clap::Args;
use serde_json::Value;

use super::RunCommand;
use super::output_view::NetworkAclAndServiceStatusLookup;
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

fn attachment_to_json(one: &ListedAttachment, around: &NetworkAclAndServiceStatusLookup) -> Value {
    let mut view = around.attachment_to_json(&one.record);
    view["kernel"] = one.kernel.as_str().into();
    if let Some((_, kernel)) = &one.far {
        view["peer_kernel"] = kernel.as_str().into();
    }
    view
}

const TABLE_HEADER: &str = "TARGET IFNAME LINK ADDRESSES NETWORK STATE KERNEL";

type ColumnSpec = (&'static str, fn(&AttachmentRecord) -> String);

/// The columns that are left out while they are empty.
const OPTIONAL_COLUMNS: [ColumnSpec; 4] = [
    ("TENANT", |record| comma_list_or_dash(&record.tenant)),
    ("PORTS", |record| comma_list_or_dash(&record.publish)),
    ("SERVICES", |record| {
        comma_list_or_dash(record.services().map(|it| &it.name))
    }),
    ("ALIASES", |record| {
        comma_list_or_dash(record.aliases.iter().chain(&record.service))
    }),
];

/// A line of the table: one end of an attachment.
type AttachmentRow<'a> = (&'a AttachmentRecord, KernelLinkState);

impl ListAttachmentsCommand {
    fn find_attachments(&self, ctx: &Context) -> Result<Vec<ListedAttachment>> {
        if let Some(name) = &self.tenant {
            tenant::require_local_overview(ctx, name)?;
        }
        let is_chosen = |it: &AttachmentRecord| self.tenant.is_none() || it.tenant == self.tenant;
        let target = self
            .target
            .as_ref()
            .map(|it| ctx.resolve_target_arg(it))
            .transpose()?;
        let target = target.as_ref();
        let name = self.target.clone().filter(|it| *it != TargetArg::HostWord);
        let mut called = name.map_or(Ok(Vec::new()), |it| {
            ctx.find_by_alias_if_no_target(&it.into_target_as_container())
        })?;
        if !called.is_empty() {
            called.retain(is_chosen);
            let (here, far): (_, Vec<_>) =
                called.into_iter().partition(|it| it.owner.host == ctx.host);
            let mut all = list::read_attachment_link_states(ctx, here)?;
            if self.all_hosts {
                all.extend(list::remote_attachments(ctx, None, |it| far.contains(it))?);
            } else if !far.is_empty() {
                let hosts =
                    BTreeSet::from_iter(far.iter().map(|it| escape_and_truncate(&it.owner.host)));
                ctx.warn(format!(
                    "to list those on {}, add --all-hosts",
                    join_with_commas(hosts)
                ));
            }
            return Ok(all);
        }
        let mut all = if self.all_hosts {
            list::remote_attachments(ctx, target, is_chosen)?
        } else {
            Vec::new()
        };
        match list::local_attachments(ctx, target) {
            // A name that another host has is not misspelt.
            Err(error) if error.kind() == ErrorKind::NotFound && !all.is_empty() => {}
            own => all.extend(own?.into_iter().filter(|one| is_chosen(&one.record))),
        }
        all.sort_by(|one, other| one.record.owner.host.cmp(&other.record.owner.host));
        Ok(all)
    }
}

impl RunCommand for ListAttachmentsCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let all = self.find_attachments(ctx)?;
        let around =
            NetworkAclAndServiceStatusLookup::read(ctx, all.iter().map(|one| &one.record))?;
        out.print_json(&Vec::from_iter(
            all.iter().map(|one| attachment_to_json(one, &around)),
        ));
        let is_used = |(_, cell): &ColumnSpec| all.iter().any(|one| cell(&one.record) != "-");
        let more: Vec<ColumnSpec> = OPTIONAL_COLUMNS.into_iter().filter(is_used).collect();
        let lines = all.iter().flat_map(|one| {
            let far = one.far.as_ref().map(|(record, kernel)| (record, *kernel));
            std::iter::once((&one.record, one.kernel)).chain(far)
        });
        let lines: Vec<AttachmentRow<'_>> = lines.collect();
        let row = |&(record, kernel): &AttachmentRow<'_>| {
            let is_here = record.owner.host == ctx.host;
            let mut row = format_attachment_row(record, is_here.then_some(kernel), out);
            row.extend(more.iter().map(|(_, cell)| cell(record)));
            if self.all_hosts {
                row.insert(1, record.owner.host.clone());
            }
            row
        };
        let mut head = split_column_names(TABLE_HEADER);
        head.extend(more.iter().map(|(name, _)| *name));
        if self.all_hosts {
            head.insert(1, "HOST");
        }
        out.print_table_to_fit(
            &head,
            &hideable_columns(&lines, &ctx.host),
            lines.iter().map(row),
        );
        Ok(())
    }
}

/// The columns that a narrow terminal does without, the least useful first. A column that shows a fault stays.
fn hideable_columns(lines: &[AttachmentRow<'_>], host: &str) -> Vec<&'static str> {
    let all = |holds: fn(&AttachmentRecord) -> bool| lines.iter().all(|(record, _)| holds(record));
    let is_up = |(record, kernel): &AttachmentRow<'_>| {
        *kernel == KernelLinkState::Up || record.owner.host != host
    };
    let repeats_network = |record: &AttachmentRecord| {
        record.kind == LinkKind::Routed
            || record.link_label() == comma_list_or_dash(&record.network)
    };
    let columns = [
        ("LINK", all(repeats_network)),
        ("STATE", all(|record| !record.is_unfinished())),
        ("KERNEL", lines.iter().all(is_up)),
        (
            "TENANT",
            all(|it| comma_list_or_dash(&it.tenant) == comma_list_or_dash(&it.network)),
        ),
        ("ALIASES", true),
        ("IFNAME", true),
        ("TENANT", true),
    ];
    let spare = columns.into_iter().filter(|(_, is_spare)| *is_spare);
    spare.map(|(name, _)| name).collect()
}

fn format_attachment_row(
    record: &AttachmentRecord,
    kernel: Option<KernelLinkState>,
    out: &ConsolePrinter,
) -> Vec<String> {
    let tone = if record.is_unfinished() {
        StatusColour::Warn
    } else {
        StatusColour::Good
    };
    let state = out.colourize(tone, record.state_label());
    let kernel = kernel.map(|kernel| match kernel {
        KernelLinkState::Up => out.colourize(StatusColour::Good, kernel.as_str()),
        _ => out.colourize(StatusColour::Bad, kernel.as_str()),
    });
    let addresses = record.static_and_leased_addresses().into_iter();
    let addresses = addresses.map(|ip| {
        if record.leasing.is_address_expired(&ip, unix_now_secs()) {
            out.colourize(StatusColour::Bad, &format!("{ip}(expired)"))
        } else {
            ip.to_string()
        }
    });
    vec![
        record.owner.target.to_string(),
        record.owner.ifname.to_string(),
        record.link_label(),
        comma_list_or_dash(addresses),
        comma_list_or_dash(&record.network),
        state,
        comma_list_or_dash(kernel),
    ]
}
