//! Opens a target for requests, and reads the sysctls that their plans need.

use std::collections::BTreeSet;

use super::compare::find_matching_attachment;
use super::draft::choose_ifname;
use crate::link::displaced_config;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::open_target::{OpenTarget, OpenVethPeerTarget};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::addressing::{self, IpFamilySet};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{AttachRequest, IfName};

/// Opens a target for these requests, and the far target of a veth pair. Reads the veth pairs that
/// end in it from the store.
pub fn open_target_for_requests<'a>(
    ctx: &Context,
    resolved_target: &'a ResolvedTarget,
    far: Option<ResolvedTarget>,
    requests: &[&AttachRequest],
    records: &[AttachmentRecord],
) -> Result<OpenTarget<'a>> {
    let veths = ctx
        .registry()?
        .veth_peers_in_target(&resolved_target.target)?;
    let mut site =
        open_target_with_known_peer_ends(ctx, resolved_target, requests, records, veths)?;
    let pair = requests.iter().find(|request| request.peer.is_some());
    if let (Some(pair), Some(far)) = (pair, far) {
        site.far = Some(OpenVethPeerTarget::open_for_request(
            far,
            &pair.peer_addresses,
        )?);
    }
    Ok(site)
}

/// Like [`open_target_for_requests`], with the veth pairs' far ends supplied by the caller.
pub fn open_target_with_known_peer_ends<'a>(
    ctx: &Context,
    resolved_target: &'a ResolvedTarget,
    requests: &[&AttachRequest],
    records: &[AttachmentRecord],
    veths: Vec<(IfName, AttachmentId)>,
) -> Result<OpenTarget<'a>> {
    ctx.require_supported_kernel()?;
    let site = OpenTarget::open(ctx, resolved_target, |inside| {
        let keys = requests.iter().flat_map(|request| {
            list_needed_sysctl_keys(request, resolved_target, inside, records, &veths)
        });
        // Deduplicate, since each costs a read from the kernel.
        BTreeSet::from_iter(keys).into_iter().collect()
    })?;
    Ok(OpenTarget { veths, ..site })
}

/// The sysctls that a request's plan needs: those of its recorded interface, or else of the new
/// one.
fn list_needed_sysctl_keys(
    request: &AttachRequest,
    resolved_target: &ResolvedTarget,
    netns_state: &NetnsSnapshot,
    records: &[AttachmentRecord],
    veths: &[(IfName, AttachmentId)],
) -> Vec<String> {
    let auto = request.wants_auto_address();
    let given = IpFamilySet {
        v4: auto || request.wants_lease_for_family(true),
        v6: auto || request.wants_lease_for_family(false),
    };
    let families =
        IpFamilySet::from_addresses(request.static_addresses().map(|address| address.ip)) | given;
    let of = |dev: &IfName, is_there| {
        addressing::sysctl_keys_to_read(dev, families, &request.sysctls, netns_state, is_there)
    };
    let Some((record, _)) = find_matching_attachment(request, records) else {
        let dev = choose_ifname(request, resolved_target, netns_state, records, veths);
        return of(&dev, netns_state.link(&dev).is_some());
    };
    let dev = &record.owner.ifname;
    let mut settings = addressing::sysctl_keys_to_read_for_attachment(record, netns_state);
    settings.extend(of(dev, netns_state.link(dev).is_some()));
    if request.replace {
        // A recreated interface starts with the defaults.
        settings.extend(of(dev, false));
    }
    settings.extend(displaced_config::list_saved_sysctl_keys(record));
    settings
}
