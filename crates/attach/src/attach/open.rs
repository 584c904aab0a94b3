//! Reads the current state of a container's network namespace, so that attach requests can be
//! planned against it.
//!
//! To *open* a target is to take a snapshot of its links, addresses and routes. Each sysctl costs a
//! separate read, so only the keys for the request's interface and IP families are read.
//!
//! A veth pair between two targets is recorded under just one of them, yet takes up an interface
//! name in the other too. `peer_veth_ends` lists such ends in this target, each as its interface
//! name and the id of the pair's record.

use std::collections::BTreeSet;

use super::compare::find_matching_attachment;
use super::record_fields::choose_ifname;
use crate::link::displaced_config;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::open_target::{OpenTarget, OpenVethPeerTarget};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::addressing::{self, IpFamilySet, TargetLinkPresence};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{AttachRequest, IfName};

/// A target, and the target at the other end of a requested veth pair.
pub(super) type AttachTargetPair<'a> = (&'a ResolvedTarget, Option<ResolvedTarget>);

/// Opens the target for a request that changes `record`, or else creates an attachment.
pub(super) fn open_target_for_change<'a>(
    ctx: &Context,
    (resolved_target, peer): AttachTargetPair<'a>,
    request: &AttachRequest,
    record: Option<&AttachmentRecord>,
    records: &[AttachmentRecord],
) -> Result<OpenTarget<'a>> {
    let mut request = request.clone();
    if let Some(record) = record {
        request.ifname = Some(record.owner.ifname.clone());
    }
    open_target_for_requests(ctx, resolved_target, peer, &[&request], records)
}

/// Also opens the peer target if a request is for a veth pair.
pub fn open_target_for_requests<'a>(
    ctx: &Context,
    resolved_target: &'a ResolvedTarget,
    peer_target: Option<ResolvedTarget>,
    requests: &[&AttachRequest],
    records: &[AttachmentRecord],
) -> Result<OpenTarget<'a>> {
    let peer_veth_ends = ctx.registry()?.veth_peers_in_target(&resolved_target.target)?;
    let mut open_target = open_target_netns_without_veth_peer(
        ctx,
        resolved_target,
        requests,
        records,
        peer_veth_ends,
    )?;

    let veth_request = requests.iter().find(|request| request.peer.is_some());
    if let (Some(veth_request), Some(peer_target)) = (veth_request, peer_target) {
        open_target.peer =
            Some(OpenVethPeerTarget::open_for_new_pair(peer_target, &veth_request.peer_addresses)?);
    }
    Ok(open_target)
}

/// Takes a snapshot of a target's namespace for the given requests. Unlike
/// [`open_target_for_requests`], it opens no peer target, and the caller supplies the veth peer
/// ends that are in the target.
pub fn open_target_netns_without_veth_peer<'a>(
    ctx: &Context,
    resolved_target: &'a ResolvedTarget,
    requests: &[&AttachRequest],
    records: &[AttachmentRecord],
    peer_veth_ends: Vec<(IfName, AttachmentId)>,
) -> Result<OpenTarget<'a>> {
    ctx.require_supported_kernel()?;
    let open_target = OpenTarget::open(ctx, resolved_target, |netns_state| {
        let keys = requests.iter().flat_map(|request| {
            list_needed_sysctl_keys(request, resolved_target, netns_state, records, &peer_veth_ends)
        });
        // Deduplicate the keys, because each key costs a read from the kernel.
        BTreeSet::from_iter(keys).into_iter().collect()
    })?;
    Ok(OpenTarget { peer_veth_ends, ..open_target })
}

/// Returns the sysctl keys that planning a request needs: for the matching attachment's interface,
/// or else for the new interface.
fn list_needed_sysctl_keys(
    request: &AttachRequest,
    resolved_target: &ResolvedTarget,
    netns_state: &NetnsSnapshot,
    records: &[AttachmentRecord],
    peer_veth_ends: &[(IfName, AttachmentId)],
) -> Vec<String> {
    let wants_auto = request.wants_auto_address();
    // `auto` may yield addresses of either family, depending on the network's subnets, so both
    // count.
    let dynamic_families = IpFamilySet {
        v4: wants_auto || request.wants_ipv4_lease(),
        v6: wants_auto || request.wants_ipv6_lease(),
    };
    let families =
        IpFamilySet::from_addresses(request.static_addresses().map(|address| address.ip))
            | dynamic_families;
    let keys_for = |ifname: &IfName, presence: TargetLinkPresence| {
        addressing::sysctl_keys_to_read(ifname, families, &request.sysctls, netns_state, presence)
    };

    let Some((record, _)) = find_matching_attachment(request, records) else {
        let ifname = choose_ifname(request, resolved_target, netns_state, records, peer_veth_ends);
        return keys_for(&ifname, TargetLinkPresence::from_netns_snapshot(&ifname, netns_state));
    };

    let ifname = &record.owner.ifname;
    let mut keys = addressing::sysctl_keys_to_read_for_attachment(record, netns_state);
    keys.extend(keys_for(ifname, TargetLinkPresence::from_netns_snapshot(ifname, netns_state)));
    if request.replace {
        // A recreated interface starts with the namespace's default sysctls, so read those too.
        keys.extend(keys_for(ifname, TargetLinkPresence::ToBeCreated));
    }
    // Removing the attachment restores the sysctls that it has saved, which needs their values.
    keys.extend(displaced_config::list_saved_sysctl_keys(record));
    keys
}
