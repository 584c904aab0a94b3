//! A veth pair with one end in the target and the other in a second target.

use super::{LinkPlanInput, set_owner_mark_step};
use crate::step::veth_step::{TargetToTargetVeth, VethStep, step_in_peer_netns};
use crate::{NetnsSide, Step, addressing};
use netpipe_base::{Error, Result};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;

/// The other target, for a plan.
#[derive(Debug, Clone, Copy)]
pub struct VethPeerTarget<'a> {
    /// The command prefix that runs a program there, for users.
    pub enter: &'a str,
    pub inside: &'a NetnsSnapshot,
}

fn require_peer_end<'a>(
    wanted: &LinkPlanInput<'a>,
) -> Result<(VethPeerTarget<'a>, AttachmentRecord)> {
    match (wanted.far, wanted.record.peer_view()) {
        (Some(end), Some(record)) => Ok((end, record)),
        _ => Err(Error::failed(format!(
            "the other end of `{}` is not known",
            wanted.record.owner
        ))),
    }
}

/// The steps that make it, with the far end configured; it announces itself later, when the
/// near end is up ([`peer_announce_steps`]).
pub fn create_pair_steps(wanted: &LinkPlanInput<'_>) -> Result<Vec<Step>> {
    let (end, record) = require_peer_end(wanted)?;
    let near = wanted.record;
    let mut steps = vec![
        Step::Veth(VethStep::Add(TargetToTargetVeth {
            ifname: near.owner.ifname.clone(),
            mac: near.mac,
            peer_ifname: record.owner.ifname.clone(),
            peer_mac: record.mac,
            mtu: near.mtu,
            enter: end.enter.to_owned(),
        })),
        set_owner_mark_step(near),
        step_in_peer_netns(
            end.enter,
            Step::new_set_owner_mark(NetnsSide::Target, &record.owner.ifname, record.owner_mark()),
        ),
    ];
    let own = peer_ip_config_steps(&record, &record.addresses, end)?;
    let is_early = |step: &Step| !matches!(step, Step::Announce { .. });
    let early = own.into_iter().filter(is_early);
    steps.extend(early.map(|step| step_in_peer_netns(end.enter, step)));
    Ok(steps)
}

/// The steps by which the far end, once it can, tells of its addresses.
pub fn peer_announce_steps(wanted: &LinkPlanInput<'_>) -> Result<Vec<Step>> {
    let (end, record) = require_peer_end(wanted)?;
    let own = peer_ip_config_steps(&record, &record.addresses, end)?;
    let late = own
        .into_iter()
        .filter(|step| matches!(step, Step::Announce { .. }));
    let ready = Step::Veth(VethStep::AwaitCarrier {
        enter: end.enter.to_owned(),
        ifname: record.owner.ifname,
    });
    let late = late.map(|step| step_in_peer_netns(end.enter, step));
    Ok(std::iter::once(ready).chain(late).collect())
}

/// The steps that configure the far end, as they are in its own namespace.
pub fn peer_ip_config_steps(
    record: &AttachmentRecord,
    addresses: &[ipnetwork::IpNetwork],
    end: VethPeerTarget<'_>,
) -> Result<Vec<Step>> {
    let wanted = addressing::DesiredIpConfig {
        dev: &record.owner.ifname,
        mac: record.mac,
        mtu: record.mtu,
        addresses,
        families: addressing::IpFamilySet::from_addresses(addresses.iter().copied()),
        defaults: &[],
        metric: addressing::DefaultRouteMetrics::default(),
        beside: false,
        routes: &[],
        sysctls: &[],
        announce: record.announce,
        follows_routers: false,
    };
    addressing::ip_config_steps(&wanted, end.inside)
}
