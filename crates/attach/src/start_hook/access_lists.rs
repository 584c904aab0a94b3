//! Makes sure that a container does not start with less protection than its labels promise.
//!
//! This code runs in the OCI hook at each start. The labels may have changed since the links were
//! recorded, as when Compose recreates the container, so the records are brought up to date. If
//! nothing can enforce a list, the start fails, unless the list comes from the container's image.

use crate::access;
use crate::access::labels;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::guard::{Guard, GuardSetter, GuardSetters};
use netpipe_spec::{AccessLists, AttachRequest};

/// Updates each record's access lists to those that the starting container requests. A manually
/// attached link keeps any list that no label replaces.
pub(super) fn apply_requested_access_lists_to_records(
    ctx: &Context,
    label_lists: &AccessLists,
    requests: &[AttachRequest],
    records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    let mut updated = Vec::new();
    for mut record in records {
        let request = requests.iter().find(|request| request.at_start == record.at_start);
        let mut setters = record.guard_setters.clone();
        let lists = match request {
            Some(request) => merge_requested_and_user_access_lists(request, &record, &mut setters),
            None => label_lists.clone().with_defaults(record.own_access_lists()),
        };
        if lists != record.own_access_lists() {
            record = access::set_access_lists(ctx, &record, lists, &setters)?;
        }
        updated.push(record);
    }
    Ok(updated)
}

/// Returns the lists of a link that the container requests: the requested ones, and in the other
/// directions those that a command or a file has set.
fn merge_requested_and_user_access_lists(
    request: &AttachRequest,
    record: &AttachmentRecord,
    setters: &mut GuardSetters,
) -> AccessLists {
    let named = request.access_lists().without_lists_from_image_labels();
    let mut keeps = |guard: Guard, is_named: bool, is_same: bool| {
        if is_named {
            setters.record_who_set_guard(guard, &GuardSetter::Engine, !is_same);
        }
        setters.get(guard).is_some_and(|setter| *setter != GuardSetter::Engine)
    };

    let mut kept = AccessLists::default();
    if keeps(Guard::In, named.inbound.is_some(), named.inbound == record.inbound) {
        kept.inbound.clone_from(&record.inbound);
    }
    if keeps(Guard::Out, named.outbound.is_some(), named.outbound == record.outbound) {
        kept.outbound.clone_from(&record.outbound);
    }
    request.access_lists().with_defaults(kept)
}

/// Fails if nothing can enforce the access lists of a container that gets no link from the hook.
///
/// The container is allowed if another link enforces the lists, if Docker may still connect it to a
/// netpipe network, or if it has no network at all and so may be attached later.
pub(super) fn check_enforceable(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    label_lists: &AccessLists,
) -> Result<()> {
    let Some(starting) = ctx.origin.starting_container() else {
        return Ok(());
    };
    // Lists that come with the image are not the user's doing, and must not keep the container from
    // starting.
    if label_lists.without_lists_from_image_labels().is_empty() {
        return Ok(());
    }

    let netns = AttachmentFilter::Netns(ctx.boot_id()?, resolved_target.netns.cookie()?);
    let links = ctx.registry()?.find_attachments(&[netns])?;
    let is_link_of_other_container_with_other_lists = |link: &AttachmentRecord| {
        link.owner.target != resolved_target.target
            && !labels::link_matches_access_lists(link, label_lists)
    };
    // Fail if the container shares another container's network namespace, as a sidecar does. The
    // links there are not its own, so its labels cannot change their access lists.
    if starting.shares_network || links.iter().any(is_link_of_other_container_with_other_lists) {
        return Err(Error::usage(labels::SHARED_NETNS_MESSAGE));
    }

    // A container that uses Docker's DNS server is on a user-defined network. Docker connects such
    // a network after the hook has run, and that network may be netpipe's.
    let may_get_netpipe_network = starting.uses_docker_dns;
    let has_only_engine_networks = links.is_empty() && resolved_target.has_networks;
    if has_only_engine_networks && !may_get_netpipe_network {
        return Err(Error::usage(labels::NO_NETPIPE_NETWORK_MESSAGE)
            .with_hint(labels::NO_NETPIPE_NETWORK_HINT));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Guard, GuardSetter, GuardSetters, merge_requested_and_user_access_lists};
    use crate::attach::tests::{draft_record, parse_request};

    #[test]
    fn a_start_removes_only_the_lists_that_labels_have_set() {
        let record = draft_record("br0 10.0.0.5/24 --in=none --out=none").unwrap();
        let mut setters = GuardSetters::default();
        setters.record_who_set_guard(Guard::In, &GuardSetter::Command, true);
        setters.record_who_set_guard(Guard::Out, &GuardSetter::Engine, true);

        let request = parse_request("br0 10.0.0.5/24");
        let lists = merge_requested_and_user_access_lists(&request, &record, &mut setters);
        assert_eq!(lists.to_shell_options(), ["--in 'none'"]);
    }
}
