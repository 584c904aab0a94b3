//! Plans a veth pair that connects the target directly to a second one, the *peer*.
//!
//! The peer's end is planned as if the peer were the target, and each step is then wrapped to run
//! in the peer's namespace. A veth has no carrier until both ends are up, so the peer announces its
//! addresses in a later part of the plan.

use super::{LinkPlanInput, plan_setting_link_owner_alias};
use crate::step::veth_step::{TargetToTargetVeth, VethStep, wrap_step_for_peer_netns};
use crate::{NetnsSide, Step, addressing};
use netpipe_base::{Error, NsenterPrefix, Result};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;

#[derive(Debug, Clone, Copy)]
pub struct VethPeerTarget<'a> {
    /// The command prefix that runs a program in the peer's namespace, for the commands shown to
    /// users.
    pub enter: &'a NsenterPrefix,
    pub netns_state: &'a NetnsSnapshot,
}

fn require_peer_end<'a>(
    input: &LinkPlanInput<'a>,
) -> Result<(VethPeerTarget<'a>, AttachmentRecord)> {
    match (input.peer, input.record.attachment_seen_from_veth_peer()) {
        (Some(peer), Some(peer_record)) => Ok((peer, peer_record)),
        _ => Err(Error::failed(format!("the other end of `{}` is not known", input.record.owner))),
    }
}

/// Plans creating the veth pair and configuring the peer's end. The peer announces its addresses
/// later, when the target's end is up ([`plan_announcing_peer_addresses`]).
pub fn plan_veth_pair_between_targets(input: &LinkPlanInput<'_>) -> Result<Vec<Step>> {
    let (peer, peer_record) = require_peer_end(input)?;
    let target_record = input.record;
    let mut steps = vec![
        Step::Veth(VethStep::Add(TargetToTargetVeth {
            ifname: target_record.owner.ifname.clone(),
            mac: target_record.mac,
            peer_ifname: peer_record.owner.ifname.clone(),
            peer_mac: peer_record.mac,
            mtu: target_record.mtu,
            enter: peer.enter.clone(),
        })),
        plan_setting_link_owner_alias(target_record),
        wrap_step_for_peer_netns(
            peer.enter,
            Step::build_owner_alias_step(
                NetnsSide::Target,
                &peer_record.owner.ifname,
                peer_record.owner_mark(),
            ),
        ),
    ];

    let peer_steps = plan_veth_peer_ip_config(&peer_record, &peer_record.addresses, peer)?;
    steps.extend(
        peer_steps
            .into_iter()
            .filter(|step| !matches!(step, Step::Announce { .. }))
            .map(|step| wrap_step_for_peer_netns(peer.enter, step)),
    );
    Ok(steps)
}

pub fn plan_announcing_peer_addresses(input: &LinkPlanInput<'_>) -> Result<Vec<Step>> {
    let (peer, peer_record) = require_peer_end(input)?;
    let announcements = plan_veth_peer_ip_config(&peer_record, &peer_record.addresses, peer)?
        .into_iter()
        .filter(|step| matches!(step, Step::Announce { .. }))
        .map(|step| wrap_step_for_peer_netns(peer.enter, step));

    let await_carrier = Step::Veth(VethStep::AwaitCarrier {
        enter: peer.enter.clone(),
        ifname: peer_record.owner.ifname,
    });
    Ok(std::iter::once(await_carrier).chain(announcements).collect())
}

/// Plans configuring the peer's end. The steps are written as if the peer were the target.
pub fn plan_veth_peer_ip_config(
    record: &AttachmentRecord,
    addresses: &[ipnetwork::IpNetwork],
    peer: VethPeerTarget<'_>,
) -> Result<Vec<Step>> {
    let desired = addressing::DesiredIpConfig {
        dev: &record.owner.ifname,
        mac: record.mac,
        mtu: record.mtu,
        addresses,
        families: addressing::IpFamilySet::from_addresses(addresses.iter().copied()),
        defaults: &[],
        metric: addressing::DefaultRouteMetrics::default(),
        keeps_other_defaults: false,
        routes: &[],
        sysctls: &[],
        announce: record.announce,
        accepts_router_advertisements: false,
    };
    addressing::plan_interface_ip_config(&desired, peer.netns_state)
}
