//! The access lists of a starting container, on the links that earlier starts or commands have recorded.

use crate::access;
use crate::access::labels;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::query::Having;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Place;
use netpipe_spec::{Attachment, Lists};

/// Gives the records the lists of this start. A link that was attached by hand keeps a list that no label replaces.
pub(super) fn renew(
    ctx: &Context,
    labelled: &Lists,
    requests: &[Attachment],
    records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    let renewed = records.into_iter().map(|record| {
        let mut all = requests.iter();
        let lists = match all.find(|request| request.at_start == record.at_start) {
            Some(request) => request.config.lists(),
            None => labelled.clone().or(record.lists()),
        };
        if lists == record.lists() {
            return Ok(record);
        }
        access::set(ctx, &record, lists, |_| {})
    });
    renewed.collect()
}

/// Refuses the lists of a container that gets no link from the hook, unless another link holds them. One without
/// any network may be attached later.
pub(super) fn refuse_unheld(ctx: &Context, place: &Place, labelled: &Lists) -> Result<()> {
    let Some(starting) = ctx
        .origin
        .starting()
        .filter(|_| !labelled.chosen().is_empty())
    else {
        return Ok(());
    };
    let netns = Having::Netns(ctx.boot_id()?, place.netns.cookie()?);
    let links = ctx.registry()?.select(&[netns])?;
    let is_held = |link: &AttachmentRecord| {
        link.owner.target == place.target || labels::has_all(link, labelled)
    };
    if starting.shares_network || !links.iter().all(is_held) {
        return Err(Error::usage(labels::SHARED));
    }
    // Docker connects its networks after the hook, and a user's network may be netpipe's.
    if links.is_empty() && place.has_networks && !starting.gets_dockers_server {
        let why = "its access lists cannot be enforced, because none of its networks is netpipe's";
        return Err(
            Error::usage(why).hint("connect it to a network created with `netpipe network add`")
        );
    }
    Ok(())
}

/// Warns of a network of the engine's own beside the links of the hook.
pub(super) fn warn_of_others(ctx: &Context, place: &Place, labelled: &Lists) {
    if place.has_networks && !labelled.is_empty() {
        ctx.warn(
            "its access lists have no effect on the engine's own networks; `--network none` leaves those out"
                .into(),
        );
    }
}
