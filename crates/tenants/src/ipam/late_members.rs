//! Checks the members that were attached while their network was changing.
//!
//! An attach reserves its record and then reads the network again. A change writes the network and
//! then lists the members again. So one of the two sees the other, on whichever hosts they run.

use std::collections::BTreeSet;

use super::member_settings::{
    find_inherited_settings, has_inherited_current_network_settings, includes_ip_family_of,
    preview_updated_attachment_record,
};
use super::update_blockers::{
    blocked_by_member_error, changes_bridge_or_vlan, changes_subnet_or_gateway,
    disruptive_setting_change_name, why_member_blocks_update,
};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::inherited_settings::InheritedNetworkSettings;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, NetworkRecord};
use netpipe_spec::{NetworkName, NetworkSpec};

/// The members that a network had before a change was validated.
#[derive(Default)]
pub(super) struct EarlyMembers(BTreeSet<AttachmentId>);

impl EarlyMembers {
    /// Reads the members that the change to `new`, or its rollback, may affect.
    pub(super) fn read(
        ctx: &Context,
        name: &NetworkName,
        before: &NetworkRecord,
        new: &NetworkSpec,
    ) -> Result<Self> {
        let after = NetworkRecord { spec: new.clone(), ..before.clone() };
        let mut owners = BTreeSet::new();
        for (from, to) in [(before, new), (&after, &before.spec)] {
            if change_affects_attachments(&from.spec, to) {
                let members = list_attachments_affected_by_change(ctx, name, from, to)?;
                owners.extend(members.into_iter().map(|member| member.owner));
            }
        }
        Ok(Self(owners))
    }

    /// Fails if any other member cannot follow the network on its way `from` one record `to` a spec.
    pub(super) fn require_late_attachments_can_migrate(
        &self,
        ctx: &Context,
        name: &NetworkName,
        from: &NetworkRecord,
        to: &NetworkSpec,
    ) -> Result<()> {
        if !change_affects_attachments(&from.spec, to) {
            return Ok(());
        }
        let (mut old, mut new) = (from.spec.clone(), to.clone());
        for bridge in old.bridge.iter_mut().chain(&mut new.bridge) {
            *bridge = ctx.canonical_link_name(bridge)?;
        }
        let (old, new) = (&old, &new);

        for member in list_attachments_affected_by_change(ctx, name, from, to)? {
            if self.0.contains(&member.owner)
                || has_inherited_current_network_settings(&member, new)
            {
                continue;
            }
            let inherited = find_inherited_settings(&member, Some(&old.into())).unwrap_or_default();
            let updated = preview_updated_attachment_record(&member, &inherited, new);
            let taken_gateway = new
                .gateways
                .iter()
                .find(|ip| !old.gateways.contains(ip) && member.has_address(Some(name), **ip));
            let obstacle = why_member_blocks_update(&member, &updated, old, new)
                .or(taken_gateway.map(|ip| format!("has the address of the gateway {ip}")));
            if let Some(obstacle) = obstacle {
                return Err(blocked_by_member_error(ctx, name, &member, &obstacle));
            }
        }
        Ok(())
    }
}

pub fn list_attachments_affected_by_change(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    new: &NetworkSpec,
) -> Result<Vec<AttachmentRecord>> {
    if change_affects_attachments_without_ip(before, new) {
        // Members without an address have no key under the network, so search the attachments of
        // all hosts.
        return ctx.registry()?.list_network_attachments_on_all_hosts(name);
    }
    ctx.registry()?.list_attachments_with_ip_in_network(name)
}

/// Returns whether a change affects members that have no address. A routed network has no such
/// members.
fn change_affects_attachments_without_ip(before: &NetworkRecord, new: &NetworkSpec) -> bool {
    let old = &before.spec;
    let differs_in_port_settings = |settings: &InheritedNetworkSettings| {
        settings.bridge != new.bridge
            || settings.vlan != new.vlan
            || (&settings.parent, settings.mtu, &settings.dns) != (&new.parent, new.mtu, &new.dns)
            || settings.port_security != new.port_security
    };
    // An earlier change of the network counts too, because members without `inherited` may still
    // have the `original` settings from before that change.
    !old.is_routed()
        && (disruptive_setting_change_name(old, new).is_some()
            || old.tenant != new.tenant
            || differs_in_port_settings(&old.into())
            || before.original.as_deref().is_some_and(differs_in_port_settings))
}

/// Returns whether changing a network from `old` to `new` may require changing its attachments.
///
/// Changes to the ranges or access lists do not, and neither does a further subnet of an existing
/// IP family.
pub fn change_affects_attachments(old: &NetworkSpec, new: &NetworkSpec) -> bool {
    disruptive_setting_change_name(old, new).is_some()
        || changes_bridge_or_vlan(old, new)
        || old.port_security != new.port_security
        || old.mtu != new.mtu
        || old.dns != new.dns
        || old.gives_default_route() != new.gives_default_route()
        || old.default_route_via != new.default_route_via
        || old.tenant != new.tenant
        || old.subnets.iter().any(|subnet| changes_subnet_or_gateway(old, new, *subnet))
        || new.subnets.iter().any(|subnet| !includes_ip_family_of(&old.subnets, subnet.ip()))
}
