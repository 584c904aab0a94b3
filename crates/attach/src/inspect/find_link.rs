//! Finds an attachment's link in its target, which may have changed the link's name or MAC.

use netpipe_base::Result;
use netpipe_context::links;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::NetnsSide;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// Returns whether a link in the target, found by its name, is the attachment's link.
///
/// If the attachment has a host end, any link counts. Otherwise the link must have the recorded MAC
/// or owner mark.
pub fn is_attachment_link(record: &AttachmentRecord, link: &Link) -> bool {
    match record.primary_link() {
        (NetnsSide::Host, ..) => true,
        (NetnsSide::Target, _, mac) => {
            link.matches_mac_or_owner_mark(mac, Some(&record.owner_mark()))
        }
    }
}

/// Finds an attachment's link in a target by its MAC, or by its owner mark if it shares its
/// parent's MAC.
pub fn find_link_by_mac_or_alias<'i>(
    record: &AttachmentRecord,
    netns_state: &'i NetnsSnapshot,
) -> Option<&'i Link> {
    let mark = Some(record.owner_mark());
    netns_state.links.iter().find(|link| {
        if record.shares_parent_mac() { link.alias == mark } else { link.mac == Some(record.mac) }
    })
}

/// Finds an attachment's link in a target that may have changed its name or its MAC.
pub fn find_attachment_link<'i>(
    record: &AttachmentRecord,
    netns_state: &'i NetnsSnapshot,
) -> Option<&'i Link> {
    if let Some(link) = find_link_by_mark_then_mac(record, netns_state) {
        return Some(link);
    }
    netns_state.link(&record.owner.ifname).filter(|link| is_attachment_link(record, link))
}

fn find_link_by_mark_then_mac<'i>(
    record: &AttachmentRecord,
    netns_state: &'i NetnsSnapshot,
) -> Option<&'i Link> {
    let mark = Some(record.owner_mark());
    if let Some(marked) = netns_state.links.iter().find(|link| link.alias == mark) {
        return Some(marked);
    }
    // Skip bridges: a bridge inside the container takes the MAC of its port.
    find_link_by_mac_or_alias(record, netns_state).filter(|link| !link.is_bridge())
}

/// Finds a record's link in a target without using its name, because an engine may choose the name,
/// and the container may change both name and MAC.
pub fn find_link_ignoring_name<'i>(
    record: &AttachmentRecord,
    host: &mut NetlinkSocket,
    netns_state: &'i NetnsSnapshot,
) -> Result<Option<&'i Link>> {
    if let Some(link) = find_link_by_mark_then_mac(record, netns_state) {
        return Ok(Some(link));
    }

    let Some(name) = &record.host_ifname else {
        return Ok(None);
    };
    let Some(port) = links::find(host, name)? else {
        return Ok(None);
    };
    let is_other_end =
        |link: &&Link| link.peer == Some(port.index) && port.peer == Some(link.index);
    Ok(netns_state.links.iter().find(is_other_end))
}
