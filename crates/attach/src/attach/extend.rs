//! Plans the addresses and leases that a request adds to an existing attachment.

use ipnetwork::IpNetwork;

use super::addresses::{check_parts, outside, wanted_addresses};
use super::compare::Difference;
use super::served;
use crate::link::{displaced, nic, nic_side, steps};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::targets::site::Site;
use netpipe_plan::{Step, kind, lease, policy_step, update};
use netpipe_registry::record::{AttachmentRecord, State};
use netpipe_resolve::host::AttachPoint;
use netpipe_spec::{Attachment, LinkKind};

/// The additions of a request to an existing attachment.
pub struct Extension {
    pub pending: AttachmentRecord,
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
}

/// The pending record with the additions.
fn extended(
    record: &AttachmentRecord,
    request: &Attachment,
    difference: &Difference,
    added: &[IpNetwork],
) -> AttachmentRecord {
    let mut pending = record.clone();
    pending.state = State::Pending;
    pending.addresses.extend(added);
    if let Some(inherited) = pending.inherited.as_mut().filter(|_| record.auto) {
        inherited
            .own_addresses
            .extend(added.iter().map(IpNetwork::ip));
    }
    if let Some(inherited) = pending.inherited.as_mut().filter(|_| difference.auto) {
        inherited.own_subnets = !request.subnets.is_empty();
    }
    pending.auto |= difference.auto;
    pending.adding = added.to_vec();
    pending
        .reserved
        .retain(|ip| record.holds(record.network.as_ref(), *ip));
    pending.reserved.extend(request.may_be_reserved());
    if pending.leasing.asks.is_empty() {
        pending.leasing.told = request.dhcp();
    }
    pending.leasing.unprobed |= request.no_probe;
    pending.leasing.asks.extend(&difference.asks);
    pending.leasing.adding.clone_from(&difference.asks);
    pending
}

/// Plans the addresses and leases that a request adds to an attachment.
pub fn extension(
    ctx: &Context,
    site: &mut Site<'_>,
    request: &Attachment,
    record: &AttachmentRecord,
    difference: &Difference,
) -> Result<Extension> {
    let networks = ctx.registry()?.readable_networks()?;
    let spec = match &record.network {
        Some(name) => ctx.registry()?.network(name)?,
        None => None,
    };
    // A moved NIC can no longer be looked up on the host.
    let on = match difference.adds_addresses() && record.kind != LinkKind::Phys {
        true => nic::attach_point_of(ctx, &mut site.host, request, None)?,
        false => AttachPoint::Nothing,
    };
    let mut named = request.clone();
    named.ifname = Some(record.owner.ifname.clone());
    let added = wanted_addresses(ctx, site, &named, difference, record, &on, &networks)?;
    let mut pending = extended(record, request, difference, &added);
    check_parts(&pending)?;
    let network = record.network.as_ref().zip(spec.as_ref());
    served::check_addresses(&pending, network)?;
    policy_step::refuse_clash(&pending, &site.inside)?;
    let mut steps = steps::addressing_steps(&pending, &[], &added, &site.inside)?;
    // The attachment's routes exist already.
    steps.retain(|step| !matches!(step, Step::AddRoute(_) | Step::DelRoute(_)));
    steps.splice(..0, update::plan_host_side(Some(record), &pending)?);
    steps.extend(nic_side::routes_to(&mut site.host, &pending, &added)?);
    if let AttachPoint::Router(router) = &on {
        let is_new = |ip: &&IpNetwork| !record.addresses.iter().any(|own| own.contains(ip.ip()));
        if let Some(ip) = added.iter().find(is_new) {
            return Err(Error::conflict(format!(
                "`{}` has no routes for the subnet of {ip}",
                record.owner.ifname
            ))
            .hint("repeat the command with all its addresses and options, and --exact"));
        }
        steps.splice(..0, kind::routed::routes_to(&pending, router, &added)?);
    }
    steps.extend(lease::questions(&pending, &difference.asks, &site.inside));
    pending.saved = displaced::both(&record.saved, displaced::by_steps(&pending, &steps));
    Ok(Extension {
        warnings: outside(network, &added),
        pending,
        steps,
    })
}
