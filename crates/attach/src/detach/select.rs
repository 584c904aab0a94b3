//! Finds the interface that the arguments of `netpipe detach` refer to.
//!
//! A bridge or an address may stand for an interface, as in `netpipe detach web br0` and `netpipe
//! detach 10.0.0.5`. A wrong guess would cut a container off, so the term must identify a single
//! interface.

use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_context::targets::aliases::matches_name_or_alias;
use netpipe_context::targets::listed_names::{
    filter_by_ifname_else_other_fields, matches_ip_mac_or_veth_name,
};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{AttachmentSearchTerm, IfName, Target, escape_and_truncate, join_with_commas};

const MAX_ATTACHMENTS_IN_ERROR: usize = 5;

/// Returns the target's interface that matches `name` as an interface name, link, network or
/// address. Fails if several interfaces match.
///
/// If nothing matches, returns `name` itself, or `None` if it is not a valid interface name.
pub fn resolve_search_term_to_ifname(
    ctx: &Context,
    target: &Target,
    name: &AttachmentSearchTerm,
) -> Result<Option<IfName>> {
    let mut matches = ctx.list_target_interfaces(target)?;
    filter_by_ifname_else_other_fields(&mut matches, name);

    let ifname = match &matches[..] {
        [] => return Ok(name.to_ifname()),
        [only] => &only.owner.ifname,
        several => {
            let names = join_with_commas(several.iter().map(|record| &record.owner.ifname));
            let message = format!("`{name}` matches several interfaces of `{target}`: {names}");
            return Err(Error::usage(message).with_hint("specify one of them"));
        }
    };

    // Reject a term that looks like an interface in the container but matches only a host's link.
    // Suppose that `web` had an `eth1`, and also has a macvlan on the host's NIC of that name:
    // repeating `detach web eth1` would then remove the macvlan.
    if ifname.as_str() != name.as_str() && is_eth_or_np_numbered_name(name) {
        let message = format!(
            "`{target}` has no attached interface `{name}`, but its `{ifname}` is on `{name}`"
        );
        return Err(Error::usage(message)
            .with_hint(format!("to detach that: {}", command!("netpipe detach", target, ifname))));
    }
    Ok(Some(ifname.clone()))
}

/// Returns whether `name` looks like a name that netpipe gives to interfaces in containers, such as
/// `eth1` or `np0`.
fn is_eth_or_np_numbered_name(name: &AttachmentSearchTerm) -> bool {
    let stem = name.as_str().trim_end_matches(|c: char| c.is_ascii_digit());
    stem != name.as_str() && ["eth", "np"].contains(&stem)
}

/// Returns the attachment whose IP address, MAC or host-side interface is `name`.
///
/// `None` means that `name` identifies no attachment, and may be the name of a removed container.
/// `narrowing` is the command's second argument, such as `eth1`, which the attachment must match
/// too.
///
/// Fails if `name` belongs to another host, or refers to something else, such as a bridge:
/// detaching all containers on that bridge is not what the user meant.
pub fn select_by_address_or_host_ifname(
    ctx: &Context,
    name: &AttachmentSearchTerm,
    narrowing: Option<&AttachmentSearchTerm>,
) -> Result<Option<AttachmentId>> {
    let mut matches = ctx.search_local_attachments_by_term(name)?;
    if matches.is_empty() && name.to_ip().is_some() {
        matches = ctx.search_other_hosts_attachments(name)?;
    }
    let Some(first) = matches.first() else {
        return Ok(None);
    };
    if first.owner.host != ctx.host {
        return Err(other_host_error(name, first));
    }

    // A container often has the same name as its network, tenant or service, and scripts detach a
    // container after removing it. Such a detach must succeed, so it only gets a warning.
    let may_be_removed_container =
        matches.iter().any(|record| is_network_tenant_or_alias_of(record, name));

    // Build the error before narrowing, so that it lists every user of `name`.
    let error = not_a_container_error(name, first, &matches);
    if let Some(narrowing) = narrowing {
        filter_by_ifname_else_other_fields(&mut matches, narrowing);
    }
    if let [only] = &matches[..]
        && matches_ip_mac_or_veth_name(only, name)
    {
        return Ok(Some(only.owner.clone()));
    }

    if !may_be_removed_container {
        return Err(error);
    }
    ctx.warn(format!("{error}; {}", error.hints().join("; ")));
    Ok(None)
}

fn other_host_error(name: &AttachmentSearchTerm, record: &AttachmentRecord) -> Error {
    let host = escape_and_truncate(&record.owner.host);
    Error::not_found(format!("`{name}` is not on this host"))
        .with_hint(format!("host `{host}` has it: run the command there"))
}

fn is_network_tenant_or_alias_of(record: &AttachmentRecord, name: &AttachmentSearchTerm) -> bool {
    // Ignore a network whose name starts with the link's: an attachment without a registered
    // network gets such a name.
    let is_network = record.network.as_ref().is_some_and(|network| {
        network.as_str() == name.as_str() && !network.as_str().starts_with(record.link.as_str())
    });
    let is_tenant = record.tenant.as_ref().is_some_and(|tenant| tenant.as_str() == name.as_str());
    is_network || is_tenant || matches_name_or_alias(record, &Target::Container(name.to_string()))
}

fn not_a_container_error(
    name: &AttachmentSearchTerm,
    first: &AttachmentRecord,
    records: &[AttachmentRecord],
) -> Error {
    let describe =
        |record: &AttachmentRecord| format!("{} {}", record.owner.target, record.owner.ifname);
    let mut users = join_with_commas(records.iter().take(MAX_ATTACHMENTS_IN_ERROR).map(describe));
    if records.len() > MAX_ATTACHMENTS_IN_ERROR {
        users += &format!(" and {} more", records.len() - MAX_ATTACHMENTS_IN_ERROR);
    }

    Error::usage(format!("`{name}` is not a container, but is in use by {users}")).with_hint(
        format!(
            "specify the container, as in: {}",
            command!("netpipe detach", first.owner.target, first.owner.ifname)
        ),
    )
}
