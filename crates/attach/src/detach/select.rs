//! Finds the interface that the arguments of `netpipe detach` mean.

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::targets::aliases::matches_name_or_alias;
use netpipe_context::targets::listed_names::{
    filter_by_ifname_else_other_fields, matches_ip_mac_or_host_ifname,
};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{AttachmentSearchTerm, IfName, Target, escape_and_truncate, join_with_commas};

/// The most attachments that an error lists.
const MAX_ATTACHMENTS_IN_ERROR: usize = 5;

/// The target's interface that has this name, or this link, network or address. Returns none if
/// nothing has the name, and no interface could have it.
pub fn resolve_search_term_to_ifname(
    ctx: &Context,
    target: &Target,
    name: &AttachmentSearchTerm,
) -> Result<Option<IfName>> {
    let mut found = ctx.list_target_interfaces(target)?;
    filter_by_ifname_else_other_fields(&mut found, name);

    let ifname = match &found[..] {
        [] => return Ok(name.to_ifname()),
        [only] => &only.owner.ifname,
        several => {
            let names = join_with_commas(several.iter().map(|record| &record.owner.ifname));
            let why = format!("`{name}` matches several interfaces of `{target}`: {names}");
            return Err(Error::usage(why).with_hint("specify one of them"));
        }
    };

    // A repeated `detach web eth1` must not go on to remove a macvlan on the host's eth1.
    if ifname.as_str() != name.as_str() && is_eth_or_np_numbered_name(name) {
        let why = format!(
            "`{target}` has no attached interface `{name}`, but its `{ifname}` is on `{name}`"
        );
        return Err(Error::usage(why)
            .with_hint(format!("to detach that: netpipe detach {target} {ifname}")));
    }
    Ok(Some(ifname.clone()))
}

/// Whether netpipe gives such names to interfaces in containers.
fn is_eth_or_np_numbered_name(name: &AttachmentSearchTerm) -> bool {
    let stem = name.as_str().trim_end_matches(|c: char| c.is_ascii_digit());
    stem != name.as_str() && ["eth", "np"].contains(&stem)
}

/// The attachment that has this address or end on the host, if any. `narrowing` is a second name of it.
///
/// # Errors
/// If the name is in use in another way, such as for a link, whose containers must not all be detached.
pub fn select_by_address_or_host_ifname(
    ctx: &Context,
    name: &AttachmentSearchTerm,
    narrowing: Option<&AttachmentSearchTerm>,
) -> Result<Option<AttachmentId>> {
    let mut found = ctx.find_local_attachments(name)?;
    if found.is_empty() && name.to_ip().is_some() {
        found = ctx.find_remote_attachments(name)?;
    }
    let Some(first) = found.first() else {
        return Ok(None);
    };
    if first.owner.host != ctx.host {
        let host = escape_and_truncate(&first.owner.host);
        return Err(Error::not_found(format!("`{name}` is not on this host"))
            .with_hint(format!("host `{host}` has it: run the command there")));
    }

    // A container often has the name of its network, tenant or service, and scripts detach it after
    // its removal. That must succeed.
    let word = Target::Container(name.to_string());
    let may_be_removed_container = found.iter().any(|record| {
        // An attachment without a registered network has one that is named after its link.
        let mut networks = record.network.iter().map(|it| it.as_str());
        networks.any(|it| it == name.as_str() && !it.starts_with(record.link.as_str()))
            || record.tenant.iter().any(|it| it.as_str() == name.as_str())
            || matches_name_or_alias(record, &word)
    });

    let refusal = not_a_container_error(name, first, &found);
    if let Some(narrowing) = narrowing {
        filter_by_ifname_else_other_fields(&mut found, narrowing);
    }
    match &found[..] {
        [only] if matches_ip_mac_or_host_ifname(only, name) => Ok(Some(only.owner.clone())),
        _ if may_be_removed_container => {
            ctx.warn(format!("{refusal}; {}", refusal.hints().join("; ")));
            Ok(None)
        }
        _ => Err(refusal),
    }
}

fn not_a_container_error(
    name: &AttachmentSearchTerm,
    first: &AttachmentRecord,
    all: &[AttachmentRecord],
) -> Error {
    let describe = |it: &AttachmentRecord| format!("{} {}", it.owner.target, it.owner.ifname);
    let mut users = join_with_commas(all.iter().take(MAX_ATTACHMENTS_IN_ERROR).map(describe));
    if all.len() > MAX_ATTACHMENTS_IN_ERROR {
        users += &format!(" and {} more", all.len() - MAX_ATTACHMENTS_IN_ERROR);
    }

    Error::usage(format!(
        "`{name}` is not a container, but is in use by {users}"
    ))
    .with_hint(format!(
        "specify the container, as in: netpipe detach {}",
        describe(first)
    ))
}
