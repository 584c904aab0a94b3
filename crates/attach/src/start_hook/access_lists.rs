//! The access lists of a starting container, on the links that earlier starts or commands have recorded.

use crate::access;
use crate::access::labels;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AccessLists, AttachRequest};

/// Gives the records the lists of this start. A link that was attached by hand keeps a list that no label replaces.
pub(super) fn apply_to_attachments(
    ctx: &Context,
    labelled: &AccessLists,
    requests: &[AttachRequest],
    records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    let renewed = records.into_iter().map(|record| {
        let mut all = requests.iter();
        let lists = match all.find(|request| request.at_start == record.at_start) {
            Some(request) => request.config.access_lists(),
            None => labelled.clone().with_defaults(record.own_access_lists()),
        };
        if lists == record.own_access_lists() {
            return Ok(record);
        }
        access::set_access_lists_and_names(ctx, &record, lists, |_| {})
    });
    renewed.collect()
}

/// Refuses the lists of a container that gets no link from the hook, unless another link holds them. One without
/// any network may be attached later.
pub(super) fn check_enforceable(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    labelled: &AccessLists,
) -> Result<()> {
    let Some(starting) = ctx
        .origin
        .starting_container()
        .filter(|_| !labelled.without_image_lists().is_empty())
    else {
        return Ok(());
    };
    let netns = AttachmentFilter::Netns(ctx.boot_id()?, resolved_target.netns.cookie()?);
    let links = ctx.registry()?.find_attachments(&[netns])?;
    let is_held = |link: &AttachmentRecord| {
        link.owner.target == resolved_target.target
            || labels::link_matches_access_lists(link, labelled)
    };
    if starting.shares_network || !links.iter().all(is_held) {
        return Err(Error::usage(labels::SHARED_NETNS_MESSAGE));
    }
    // Docker connects its networks after the hook, and a user's network may be netpipe's.
    if links.is_empty() && resolved_target.has_networks && !starting.gets_dockers_server {
        let why = "its access lists cannot be enforced, because none of its networks is netpipe's";
        return Err(Error::usage(why)
            .with_hint("connect it to a network created with `netpipe network add`"));
    }
    Ok(())
}

/// Warns of a network of the engine's own beside the links of the hook.
pub(super) fn warn_about_engine_networks(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    labelled: &AccessLists,
) {
    if resolved_target.has_networks && !labelled.is_empty() {
        ctx.warn(
            "its access lists have no effect on the engine's own networks; `--network none` leaves those out"
                .into(),
        );
    }
}
