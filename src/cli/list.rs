//! `netpipe list`

use clap::Args;
use serde_json::{Value, json};

use super::Run;
use super::output::{Output, Tone, columns};
use super::view::{AttachmentView, listed};
use crate::error::Result;
use crate::observe::list::{self, Kernel, Listed};
use crate::ops::Context;
use crate::registry::lease::now;
use crate::registry::record::AttachmentRecord;
use crate::spec::Target;

/// List the attachments of this host and the state of their links
///
/// STATE is `active`, or `pending` or `detaching` while a command changes the attachment. If such a
/// command was killed, the next command on the target or `netpipe gc` cleans up. KERNEL is `up`,
/// `down`, `missing`, `unplugged` if the host's end is not in its bridge, or `unknown` if the
/// container engine does not answer. A veth pair between two containers has a line for each end.
#[derive(Debug, Args)]
pub struct List {
    /// Only attachments of this target
    target: Option<Target>,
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

impl Run for List {
    const ONLY_READS: bool = true;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let all = list::list(ctx, self.target.as_ref())?;
        out.json(&all.iter().map(view).collect::<Vec<_>>());
        let rows = all.iter().flat_map(|one| {
            let near = cells(&one.record, one.kernel, out);
            let far = one.far.as_ref();
            std::iter::once(near).chain(far.map(|(record, kernel)| cells(record, *kernel, out)))
        });
        out.table(&columns(HEAD), rows);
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
