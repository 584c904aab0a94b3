//! Compares an attachment's record with the current settings of its network.

use crate::multihomed;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::inherited::MemberSettings;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_spec::{NetworkSpec, listed};
use netpipe_tenants::ipam::{members, network};
use netpipe_tenants::served;

/// An attachment's registered network. One that a newer release has written does not stop a repair.
pub(crate) fn read_network(ctx: &Context, record: &AttachmentRecord) -> Option<NetworkRecord> {
    let name = record.network.as_ref()?;
    ctx.registry().ok()?.network_record(name).ok()?
}

/// The record that a member of `network` should have, or none if it is up to date.
pub(crate) fn plan_update(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkRecord,
) -> Result<Option<AttachmentRecord>> {
    let spec = &network.spec;
    let settings = MemberSettings::from(spec);
    let inherited = members::find_inheritance(record, network.original.as_deref());
    let Some(mut inherited) = inherited.filter(|it| it.settings != settings) else {
        return Ok(None);
    };
    if is_left_behind(ctx, record, network)? {
        return Ok(None);
    }

    let mut updated = members::inherit_settings(record, &inherited, spec);
    if record.has_port_security() && !updated.has_port_security() {
        // Another network in the same bridge and VLAN may still ask for it.
        let all = ctx.registry()?.readable_networks()?;
        let mut others = all
            .iter()
            .filter(|(name, _)| Some(name) != record.network.as_ref());
        if others.any(|(_, other)| ctx.records.link_names.is_secured_by(record, other)) {
            updated.port_security = record.port_security;
        }
    }
    if updated == *record {
        return Ok(None);
    }

    if updated.addresses != record.addresses {
        let old = inherited.settings.apply_addressing(spec);
        replace_implied_routes(&mut updated, record, &old, spec);
    }
    if updated.gateways.is_empty() {
        updated.metric.take_if(|it| *it == multihomed::BEHIND);
    } else if record.gateways.is_empty() {
        let others = ctx.registry()?.of_target(&record.owner.target)?;
        // Taking the default route from another interface would cut that one's connections.
        if others
            .iter()
            .any(|it| it.default_route || !it.gateways.is_empty())
        {
            updated.metric.get_or_insert(multihomed::BEHIND);
        }
    }

    inherited.settings = settings;
    updated.inherited = Some(Box::new(inherited));
    Ok(Some(updated))
}

/// Brings a record up to date with its stored network. Writes nothing.
pub(crate) fn update_record(ctx: &Context, record: &mut AttachmentRecord) -> Result<()> {
    if let Some(network) = read_network(ctx, record)
        && let Some(updated) = plan_update(ctx, record, &network)?
    {
        *record = updated;
    }
    Ok(())
}

/// Whether the network has moved to another bridge or VLAN without this member, as after a killed `apply`.
pub(crate) fn is_left_behind(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkRecord,
) -> Result<bool> {
    let inherited = members::find_inheritance(record, network.original.as_deref());
    let has_left = |spec: &NetworkSpec| {
        let inherited = inherited.as_ref();
        inherited.is_some_and(|it| members::is_left_behind(record, &it.settings, spec))
    };
    // The network may only have another name for the same bridge.
    Ok(has_left(&network.spec) && has_left(&network::with_link_name(ctx, network.spec.clone())?))
}

/// Replaces the routes that depend on the size of a served network's subnets.
fn replace_implied_routes(
    updated: &mut AttachmentRecord,
    before: &AttachmentRecord,
    old: &NetworkSpec,
    new: &NetworkSpec,
) {
    let old_inside = served::routes_inside(old);
    let old_answers = multihomed::answers(before, old);
    let had_answers = before.routes.iter().any(|it| old_answers.contains(it));
    updated
        .routes
        .retain(|it| !old_inside.contains(it) && !old_answers.contains(it));

    let mut inside = served::routes_inside(new);
    let addresses = &updated.addresses;
    inside.retain(|route| {
        addresses
            .iter()
            .any(|it| it.contains(route.destination.ip()))
    });
    updated.routes.splice(..0, inside);
    if had_answers {
        multihomed::add_answers(updated, new);
    }
}

/// What a member gets by following its network, such as `the gateway 10.0.0.2`.
pub(crate) fn describe_update(before: &AttachmentRecord, after: &AttachmentRecord) -> String {
    let mut parts = Vec::new();
    for address in after
        .addresses
        .iter()
        .filter(|it| !before.addresses.contains(it))
    {
        parts.push(format!("the address {address}"));
    }
    match after.gateways.as_slice() {
        same if same == before.gateways => {}
        [] => parts.push("no default route".into()),
        gateways => parts.extend(gateways.iter().map(|ip| format!("the gateway {ip}"))),
    }
    if after.port_security != before.port_security {
        let negation = if after.has_port_security() { "" } else { "no " };
        parts.push(format!("{negation}port security"));
    }
    listed(parts)
}
