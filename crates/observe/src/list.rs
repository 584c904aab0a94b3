//! Lists attachments with the state of their links, for `netpipe list`.
//!
//! Looking inside a container takes a query to its engine. A veth pair's outer end shows the state
//! too, so one dump of the host's links, and one of each router's, cover most attachments. Only the
//! rest, such as macvlans, are examined inside their target.

use std::collections::HashMap;

use crate::remote_attachments;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::hints::spelling;
use netpipe_context::targets::renamed;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, links};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, Target, TenantName};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_tenants::lookup::open_router_netns;

/// The state of an attachment's link in the kernel. If the attachment has a link on the host or in
/// its tenant's router, that link is examined. Otherwise the link inside the target is examined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelLinkState {
    Up,
    /// The link is down or has no carrier.
    Down,
    /// The attachment's host-side link exists, but is not a port of the bridge that it should be
    /// in.
    Unplugged,
    /// The link does not exist, or the target is not running.
    Missing,
    /// The target cannot be examined, for example because its engine does not respond, or the
    /// attachment is on another host.
    Unknown,
}

impl KernelLinkState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Unplugged => "unplugged",
            Self::Missing => "missing",
            Self::Unknown => "unknown",
        }
    }

    fn from_link(link: Option<&Link>) -> Self {
        match link {
            Some(link) if link.up && link.running => Self::Up,
            Some(_) => Self::Down,
            None => Self::Missing,
        }
    }
}

#[derive(Debug)]
pub struct ListedAttachment {
    pub record: AttachmentRecord,
    pub kernel: KernelLinkState,
    /// For a veth pair between two targets, the peer end and its state.
    pub peer: Option<(AttachmentRecord, KernelLinkState)>,
}

/// Lists the attachments of this host, or of one target. Warns about unreadable records.
pub fn local_attachments(ctx: &Context, target: Option<&Target>) -> Result<Vec<ListedAttachment>> {
    let registry = ctx.registry()?;
    let listing = match target {
        Some(target) => {
            let name = ctx.recorded_target_name(target)?;
            let mut listing = registry.attachment_list_of_target(&name)?;
            // A veth pair between two containers is recorded under one of them, so the target may
            // appear only as the peer in another record.
            listing.records.extend(registry.attachments_with_peer_in(&name)?);
            listing
        }
        None => registry.attachments()?,
    };

    for broken in &listing.unreadable {
        ctx.warn(broken.to_string());
    }

    let records = listing.records;
    if records.is_empty() {
        if let Some(target) = target {
            spelling::reject_misspelled_target(ctx, target)?;
        }
        return Ok(Vec::new());
    }

    renamed::warn_of_renamed_containers(ctx, &records);
    read_attachment_link_states(ctx, records)
}

/// Lists the attachments of other hosts that match `filter` and, if given, have an end in `target`.
/// Their link state is `Unknown`.
pub fn remote_attachments(
    ctx: &Context,
    target: Option<&Target>,
    filter: impl Fn(&AttachmentRecord) -> bool,
) -> Result<Vec<ListedAttachment>> {
    let hosts = remote_attachments::list_by_host(ctx, |record| {
        let peer_target = record.peer.as_ref().map(|peer| &peer.target);
        let has_end_in =
            |target: &Target| *target == record.owner.target || Some(target) == peer_target;
        filter(record) && target.is_none_or(has_end_in)
    })?;
    remote_attachments::warn_of_missing_agents(ctx, &hosts);

    let to_listed = |record: AttachmentRecord| ListedAttachment {
        peer: record.attachment_seen_from_veth_peer().map(|peer| (peer, KernelLinkState::Unknown)),
        kernel: KernelLinkState::Unknown,
        record,
    };
    let records = hosts.into_iter().flat_map(|host| host.attachments);
    Ok(records.map(to_listed).collect())
}

pub fn read_attachment_link_states(
    ctx: &Context,
    records: Vec<AttachmentRecord>,
) -> Result<Vec<ListedAttachment>> {
    if records.is_empty() {
        return Ok(Vec::new());
    }

    let host_links = links::list(&mut ctx.open_host_netlink()?)?;
    let links_by_name = index_links_by_name(&host_links);
    let mut routers = RouterLinkCache::default();

    let mut listed = Vec::new();
    for record in records {
        let kernel = match &record.host_ifname {
            Some(_) if is_detached_from_bridge(&record, &links_by_name) => {
                KernelLinkState::Unplugged
            }
            Some(name) => KernelLinkState::from_link(links_by_name.get(name.as_str()).copied()),
            None => routers
                .read_router_side_link_state(ctx, &record)
                .unwrap_or_else(|| read_link_state_in_target(ctx, &record)),
        };
        let peer = record.attachment_seen_from_veth_peer().map(|peer| {
            let peer_state = read_link_state_in_target(ctx, &peer);
            (peer, peer_state)
        });
        listed.push(ListedAttachment { record, kernel, peer });
    }
    Ok(listed)
}

/// A cache of the links in each tenant's router, filled on first use. An entry is `None` if the
/// router's links cannot be read.
#[derive(Default)]
struct RouterLinkCache {
    links_by_tenant: HashMap<TenantName, Option<Vec<Link>>>,
}

impl RouterLinkCache {
    /// Returns the state of a routed attachment's port in the tenant's router. Reading this port
    /// avoids a query to the container engine. Returns `None` if the attachment has no router port,
    /// or the router's links cannot be read.
    fn read_router_side_link_state(
        &mut self,
        ctx: &Context,
        record: &AttachmentRecord,
    ) -> Option<KernelLinkState> {
        let tenant = record.tenant.as_ref()?;
        let port = record.router_port.as_ref()?;

        let read_links = || {
            let router = open_router_netns(ctx, tenant).ok()??;
            let links = router.run_inside(|| link::list(&mut NetlinkSocket::open()?));
            links.ok()?.ok()
        };

        let links =
            self.links_by_tenant.entry(tenant.clone()).or_insert_with(read_links).as_ref()?;
        let port_link = links.iter().find(|link| link.name == port.as_str());
        Some(KernelLinkState::from_link(port_link))
    }
}

/// Returns the name of what an attachment is connected to, such as a bridge or a NIC, or the
/// network's name for a routed attachment.
pub fn attach_point_name(record: &AttachmentRecord) -> String {
    match record.kind {
        LinkKind::Routed => record.link_name_for_display(),
        _ => record.link.to_string(),
    }
}

pub fn index_links_by_name(links: &[Link]) -> HashMap<&str, &Link> {
    links.iter().map(|link| (link.name.as_str(), link)).collect()
}

/// Returns whether an attachment's host end exists but is not a port of its Linux bridge.
pub fn is_detached_from_bridge(
    record: &AttachmentRecord,
    host_links: &HashMap<&str, &Link>,
) -> bool {
    let host_end = record.host_ifname.as_ref().and_then(|name| host_links.get(name.as_str()));
    let bridge_index = host_links.get(record.link.as_str()).map(|bridge| bridge.index);
    let Some(host_end) = host_end else {
        return false;
    };

    let is_in_other_bridge = bridge_index.is_some() && host_end.master != bridge_index;
    record.kind == LinkKind::Bridge && (host_end.master.is_none() || is_in_other_bridge)
}

fn read_link_state_in_target(ctx: &Context, record: &AttachmentRecord) -> KernelLinkState {
    let Ok(link) = find_link_in_target(ctx, record) else {
        return KernelLinkState::Unknown;
    };

    // An unrelated link may have the recorded name. Treat the link as missing unless it has the
    // recorded MAC address, or the alias by which netpipe labels it as this attachment's.
    let is_recorded_link = |link: &Link| {
        let (_, _, mac) = record.primary_link();
        link.matches_mac_or_owner_mark(mac, Some(&record.owner_mark()))
    };
    KernelLinkState::from_link(link.filter(is_recorded_link).as_ref())
}

/// Looks up the attachment's interface inside its target. Returns `None` if the target is not
/// running here, or has no interface of that name.
fn find_link_in_target(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Link>> {
    let TargetState::Here(resolved_target) = target_state::query_for_record(ctx, record)? else {
        return Ok(None);
    };
    link::find(&mut resolved_target.open_netlink()?, record.owner.ifname.as_str())
        .or_fail_with(|| "cannot look up the link".into())
}
