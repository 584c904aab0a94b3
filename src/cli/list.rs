//! `netpipe list`

use std::collections::BTreeSet;

use clap::Args;
use serde_json::Value;

use super::Run;
use super::view::Surroundings;
use netpipe_base::{Kind, Result, now};
use netpipe_console::output::{Output, Tone, columns};
use netpipe_context::{Context, Purpose};
use netpipe_observe::list::{self, Kernel, Listed};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, TargetArg, TenantName, commas, listed, shown};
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
pub struct List {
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

fn view(one: &Listed, around: &Surroundings) -> Value {
    let mut view = around.view(&one.record);
    view["kernel"] = one.kernel.word().into();
    if let Some((_, kernel)) = &one.far {
        view["peer_kernel"] = kernel.word().into();
    }
    view
}

const HEAD: &str = "TARGET IFNAME LINK ADDRESSES NETWORK STATE KERNEL";

type Column = (&'static str, fn(&AttachmentRecord) -> String);

/// The columns that are left out while they are empty.
const OPTIONAL: [Column; 4] = [
    ("TENANT", |record| commas(&record.tenant)),
    ("PORTS", |record| commas(&record.publish)),
    ("SERVICES", |record| {
        commas(record.services().map(|it| &it.name))
    }),
    ("ALIASES", |record| {
        commas(record.aliases.iter().chain(&record.service))
    }),
];

/// A line of the table: one end of an attachment.
type Line<'a> = (&'a AttachmentRecord, Kernel);

impl List {
    fn found(&self, ctx: &Context) -> Result<Vec<Listed>> {
        if let Some(name) = &self.tenant {
            tenant::find(ctx, name)?;
        }
        let is_chosen = |it: &AttachmentRecord| self.tenant.is_none() || it.tenant == self.tenant;
        let target = self.target.as_ref().map(|it| ctx.meant(it)).transpose()?;
        let target = target.as_ref();
        let name = self.target.clone().filter(|it| *it != TargetArg::HostWord);
        let mut called = name.map_or(Ok(Vec::new()), |it| ctx.called(&it.or_container()))?;
        if !called.is_empty() {
            called.retain(is_chosen);
            let (here, far): (_, Vec<_>) =
                called.into_iter().partition(|it| it.owner.host == ctx.host);
            let mut all = list::compared(ctx, here)?;
            if self.all_hosts {
                all.extend(list::of_other_hosts(ctx, None, |it| far.contains(it))?);
            } else if !far.is_empty() {
                let hosts = BTreeSet::from_iter(far.iter().map(|it| shown(&it.owner.host)));
                ctx.warn(format!(
                    "to list those on {}, add --all-hosts",
                    listed(hosts)
                ));
            }
            return Ok(all);
        }
        let mut all = match self.all_hosts {
            true => list::of_other_hosts(ctx, target, is_chosen)?,
            false => Vec::new(),
        };
        match list::list(ctx, target) {
            // A name that another host has is not misspelt.
            Err(error) if error.kind() == Kind::NotFound && !all.is_empty() => {}
            own => all.extend(own?.into_iter().filter(|one| is_chosen(&one.record))),
        }
        all.sort_by(|one, other| one.record.owner.host.cmp(&other.record.owner.host));
        Ok(all)
    }
}

impl Run for List {
    const PURPOSE: Purpose = Purpose::Read;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let all = self.found(ctx)?;
        let around = Surroundings::read(ctx, all.iter().map(|one| &one.record))?;
        out.json(&Vec::from_iter(all.iter().map(|one| view(one, &around))));
        let is_used = |(_, cell): &Column| all.iter().any(|one| cell(&one.record) != "-");
        let more: Vec<Column> = OPTIONAL.into_iter().filter(is_used).collect();
        let lines = all.iter().flat_map(|one| {
            let far = one.far.as_ref().map(|(record, kernel)| (record, *kernel));
            std::iter::once((&one.record, one.kernel)).chain(far)
        });
        let lines: Vec<Line<'_>> = lines.collect();
        let row = |&(record, kernel): &Line<'_>| {
            let is_here = record.owner.host == ctx.host;
            let mut row = cells(record, is_here.then_some(kernel), out);
            row.extend(more.iter().map(|(_, cell)| cell(record)));
            if self.all_hosts {
                row.insert(1, record.owner.host.clone());
            }
            row
        };
        let mut head = columns(HEAD);
        head.extend(more.iter().map(|(name, _)| *name));
        if self.all_hosts {
            head.insert(1, "HOST");
        }
        out.table_sparing(&head, &spare(&lines, &ctx.host), lines.iter().map(row));
        Ok(())
    }
}

/// The columns that a narrow terminal does without, the least useful first. A column that shows a fault stays.
fn spare(lines: &[Line<'_>], host: &str) -> Vec<&'static str> {
    let all = |holds: fn(&AttachmentRecord) -> bool| lines.iter().all(|(record, _)| holds(record));
    let is_up = |(record, kernel): &Line<'_>| *kernel == Kernel::Up || record.owner.host != host;
    let repeats_network = |record: &AttachmentRecord| {
        record.kind == LinkKind::Routed || record.plug() == commas(&record.network)
    };
    let columns = [
        ("LINK", all(repeats_network)),
        ("STATE", all(|record| !record.is_unfinished())),
        ("KERNEL", lines.iter().all(is_up)),
        (
            "TENANT",
            all(|it| commas(&it.tenant) == commas(&it.network)),
        ),
        ("ALIASES", true),
        ("IFNAME", true),
        ("TENANT", true),
    ];
    let spare = columns.into_iter().filter(|(_, is_spare)| *is_spare);
    spare.map(|(name, _)| name).collect()
}

fn cells(record: &AttachmentRecord, kernel: Option<Kernel>, out: &Output) -> Vec<String> {
    let tone = match record.is_unfinished() {
        true => Tone::Warn,
        false => Tone::Good,
    };
    let state = out.toned(tone, record.state_word());
    let kernel = kernel.map(|kernel| match kernel {
        Kernel::Up => out.toned(Tone::Good, kernel.word()),
        _ => out.toned(Tone::Bad, kernel.word()),
    });
    let addresses = record.own_addresses().into_iter();
    let addresses = addresses.map(|ip| match record.leasing.has_ended(&ip, now()) {
        true => out.toned(Tone::Bad, &format!("{ip}(expired)")),
        false => ip.to_string(),
    });
    vec![
        record.owner.target.to_string(),
        record.owner.ifname.to_string(),
        record.plug(),
        commas(addresses),
        commas(&record.network),
        state,
        commas(kernel),
    ]
}
