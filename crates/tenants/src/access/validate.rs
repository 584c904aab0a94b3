//! Checks whether access lists can be enforced, before they are set. A user relies on a list, so
//! none may be accepted and then ignored.

use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_registry::query::AttachmentFilter;
use netpipe_spec::{AccessLists, AttachLinkOptions, NetworkName, NetworkSpec};

/// Rejects default lists that the network cannot enforce, and warns about dubious entries.
pub fn validate_default_lists(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    let lists = spec.default_access_lists();
    lists.check_enforceable(&format_args!("network `{name}`"), spec)?;
    for warning in lists.lint_warnings() {
        ctx.warn_once(warning);
    }
    Ok(())
}

/// Rejects access lists that cannot be enforced on the link, and warns about dubious entries.
pub fn validate_access_lists(
    ctx: &Context,
    lists: &AccessLists,
    link: &AttachLinkOptions,
    network: Option<(&NetworkName, &NetworkSpec)>,
) -> Result<()> {
    if lists.is_empty() {
        return Ok(());
    }

    lists.check_enforceable_on_link(link, network)?;
    let narrowing =
        network.and_then(|(_, spec)| spec.warning_if_network_narrows_outbound_list(lists));
    for warning in lists.lint_warnings().into_iter().chain(narrowing) {
        ctx.warn_once(warning);
    }
    Ok(())
}

/// Rejects a change of a tenant's VLAN after which a container's own list, on any host, would not
/// hold.
pub(crate) fn reject_change_breaking_container_acls(
    ctx: &Context,
    name: &NetworkName,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Result<()> {
    if !old.is_tenant_layer2_network() || !new.is_tenant_layer2_network() || old == new {
        return Ok(());
    }

    let registry = ctx.registry()?;
    let mut records = registry.find_attachments(&[AttachmentFilter::OutboundList])?;
    records.extend(registry.remote_attachments()?.records);
    records.retain(|record| record.network.as_ref() == Some(name) && !record.detaching);
    for record in records {
        // The link's gateway follows the network's.
        let mut link = record.to_link_config();
        link.gateways.retain(|ip| !old.gateways.contains(ip));
        let lists = record.own_access_lists();
        if let Err(error) = lists.check_enforceable_on_link(&link, Some((name, new))) {
            let owner = &record.owner;
            let network = format!("net:{name}");
            let removal = command!("netpipe attach", owner.target, network, "--no-out");
            return Err(Error::conflict(format!("`{}` has a list, and {error}", owner.target))
                .with_hint(format!("on {}, first run: {removal}", owner.host)));
        }
    }
    Ok(())
}
