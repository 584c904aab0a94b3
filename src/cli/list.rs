//! `netpipe list`

use clap::Args;
use serde_json::{Value, json};

use super::Run;
use super::output::{Output, Tone, columns};
use super::view::{AttachmentView, listed};
use crate::error::Result;
use crate::observe::list::{self, Kernel, Listed};
use crate::ops::ipam::tenant;
use crate::ops::{Context, Purpose};
use crate::registry::lease::now;
use crate::registry::record::AttachmentRecord;
use crate::spec::{Target, TenantName};

/// List the attachments of this host and the state of their links
///
/// STATE is `active`, or `pending` or `detaching` while a command changes the attachment. If such a
/// command was killed, the next command on the target or `netpipe gc` cleans up. KERNEL is `up`,
/// `down`, `missing`, `unplugged` if the host's end is not in its bridge, or `unknown` if the
/// container engine does not answer. A veth pair between two containers has a line for each end.
/// TENANT, PORTS and ALIASES are shown if an attachment has one.
#[derive(Debug, Args)]
pub struct List {
    /// Only attachments of this target
    target: Option<Target>,
    /// Only attachments to the networks of this tenant
    #[arg(long, value_name = "NAME")]
    tenant: Option<TenantName>,
}

fn view(one: &Listed) -> Value {
    let mut view = json!(AttachmentView::from(&one.record));
    view["kernel"] = one.kernel.word().into();
    if let Some((_, kernel)) = &one.far {
        view["peer_kernel"] = kernel.word().into();
    }
    view
}

const HEAD: &str = "TARGET IFNAME LINK ADDRESSES NETWORK STATE KERNEL";

type Column = (&'static str, fn(&AttachmentRecord) -> String);

/// The columns that are left out while they are empty.
const OPTIONAL: [Column; 3] = [
    ("TENANT", |record| listed(&record.tenant)),
    ("PORTS", |record| listed(&record.publish)),
    ("ALIASES", |record| {
        listed(record.aliases.iter().chain(&record.service))
    }),
];

impl Run for List {
    const PURPOSE: Purpose = Purpose::Read;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let mut all = list::list(ctx, self.target.as_ref())?;
        if let Some(name) = &self.tenant {
            tenant::find(ctx, name)?;
            all.retain(|one| one.record.tenant == self.tenant);
        }
        out.json(&all.iter().map(view).collect::<Vec<_>>());
        let is_used = |(_, cell): &Column| all.iter().any(|one| cell(&one.record) != "-");
        let more: Vec<Column> = OPTIONAL.into_iter().filter(is_used).collect();
        let row = |record: &AttachmentRecord, kernel| {
            let mut row = cells(record, kernel, out);
            row.extend(more.iter().map(|(_, cell)| cell(record)));
            row
        };
        let rows = all.iter().flat_map(|one| {
            let near = row(&one.record, one.kernel);
            let far = one.far.as_ref();
            std::iter::once(near).chain(far.map(|(record, kernel)| row(record, *kernel)))
        });
        let mut head = columns(HEAD);
        head.extend(more.iter().map(|(name, _)| *name));
        out.table(&head, rows);
        Ok(())
    }
}

fn cells(record: &AttachmentRecord, kernel: Kernel, out: &Output) -> Vec<String> {
    let tone = match record.is_unfinished() {
        true => Tone::Warn,
        false => Tone::Good,
    };
    let state = out.toned(tone, record.state_word());
    let tone = match kernel {
        Kernel::Up => Tone::Good,
        _ => Tone::Bad,
    };
    let addresses = record.own_addresses().into_iter();
    let addresses = addresses.map(|ip| match record.leasing.has_ended(&ip, now()) {
        true => out.toned(Tone::Bad, &format!("{ip}(expired)")),
        false => ip.to_string(),
    });
    vec![
        record.owner.target.to_string(),
        record.owner.ifname.to_string(),
        record.plug(),
        listed(addresses),
        listed(&record.network),
        state,
        out.toned(tone, kernel.word()),
    ]
}
