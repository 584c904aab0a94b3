//! Compares records with the kernel cheaply: one dump of the host's links serves all records with a
//! host end, and one of a router's links all its routed ones. `check` compares in detail.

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

/// The kernel state of the end on the host or in the router, or else of the link in the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelLinkState {
    /// Up and with carrier.
    Up,
    /// Down or without carrier.
    Down,
    /// Not a port of its bridge.
    Unplugged,
    Missing,
    /// The target's engine does not answer, or the attachment is on another host.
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

/// A recorded attachment with its kernel state.
#[derive(Debug)]
pub struct ListedAttachment {
    pub record: AttachmentRecord,
    pub kernel: KernelLinkState,
    /// For a veth pair between two targets, the far end and its state.
    pub far: Option<(AttachmentRecord, KernelLinkState)>,
}

/// Lists the attachments of this host, or of one target. Warns about unreadable records.
pub fn local_attachments(ctx: &Context, target: Option<&Target>) -> Result<Vec<ListedAttachment>> {
    let registry = ctx.registry()?;
    let found = match target {
        Some(target) => {
            let name = ctx.recorded_target_name(target)?;
            let mut found = registry.attachment_list_of_target(&name)?;
            found
                .records
                .extend(registry.attachments_with_peer_in(&name)?);
            found
        }
        None => registry.attachments()?,
    };
    for broken in &found.broken {
        ctx.warn(broken.to_string());
    }
    let records = found.records;
    if records.is_empty() {
        return target
            .map_or(Ok(()), |name| spelling::reject_misspelled_target(ctx, name))
            .map(|()| Vec::new());
    }
    renamed::warn_of_renamed_containers(ctx, &records);
    read_attachment_link_states(ctx, records)
}

/// The chosen attachments of the other hosts, or those with an end in one target. Their kernels are not asked.
pub fn remote_attachments(
    ctx: &Context,
    target: Option<&Target>,
    chosen: impl Fn(&AttachmentRecord) -> bool,
) -> Result<Vec<ListedAttachment>> {
    let hosts = remote_attachments::list_by_host(ctx, |record| {
        let peer = record.peer.as_ref().map(|peer| &peer.target);
        chosen(record) && target.is_none_or(|it| *it == record.owner.target || Some(it) == peer)
    })?;
    remote_attachments::warn_of_missing_agents(ctx, &hosts);
    let listed = |record: AttachmentRecord| ListedAttachment {
        far: record
            .peer_view()
            .map(|far| (far, KernelLinkState::Unknown)),
        kernel: KernelLinkState::Unknown,
        record,
    };
    let records = hosts.into_iter().flat_map(|host| host.attachments);
    Ok(records.map(listed).collect())
}

/// Adds the kernel state to each record.
pub fn read_attachment_link_states(
    ctx: &Context,
    records: Vec<AttachmentRecord>,
) -> Result<Vec<ListedAttachment>> {
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let host = links::list(&mut ctx.open_host_netlink()?)?;
    let links = index_links_by_name(&host);
    let mut routers = RouterLinkCache::default();
    let listed = records.into_iter().map(|record| {
        let kernel = match &record.host_ifname {
            Some(_) if is_detached_from_bridge(&record, &links) => KernelLinkState::Unplugged,
            Some(name) => KernelLinkState::from_link(links.get(name.as_str()).copied()),
            None => {
                let port = routers.router_port_state(ctx, &record);
                port.unwrap_or_else(|| read_link_state_in_target(ctx, &record))
            }
        };
        let far = record.peer_view().map(|far| {
            let kernel = read_link_state_in_target(ctx, &far);
            (far, kernel)
        });
        ListedAttachment {
            record,
            kernel,
            far,
        }
    });
    Ok(listed.collect())
}

/// The links of each router that was looked into; none of one that cannot be entered.
#[derive(Default)]
struct RouterLinkCache(HashMap<TenantName, Option<Vec<Link>>>);

impl RouterLinkCache {
    /// The state of a routed attachment's other end, which spares a question to the engine.
    fn router_port_state(
        &mut self,
        ctx: &Context,
        record: &AttachmentRecord,
    ) -> Option<KernelLinkState> {
        let tenant = record.tenant.as_ref()?;
        let port = record.router_port.as_ref()?;
        let read = || {
            let router = open_router_netns(ctx, tenant).ok()??;
            let links = router.run_inside(|| link::list(&mut NetlinkSocket::open()?));
            links.ok()?.ok()
        };
        let links = self.0.entry(tenant.clone()).or_insert_with(read).as_ref()?;
        let found = links.iter().find(|link| link.name == port.as_str());
        Some(KernelLinkState::from_link(found))
    }
}

/// The bridge or NIC of an attachment. A routed one has neither, and is known by its network.
pub fn attach_point_name(record: &AttachmentRecord) -> String {
    match record.kind {
        LinkKind::Routed => record.link_label(),
        _ => record.link.to_string(),
    }
}

pub fn index_links_by_name(links: &[Link]) -> HashMap<&str, &Link> {
    links
        .iter()
        .map(|link| (link.name.as_str(), link))
        .collect()
}

/// Whether an attachment's host end exists but is not a port of its Linux bridge.
pub fn is_detached_from_bridge(record: &AttachmentRecord, host: &HashMap<&str, &Link>) -> bool {
    let end = record.host_ifname.as_ref();
    let end = end.and_then(|name| host.get(name.as_str()));
    let bridge = host.get(record.link.as_str()).map(|bridge| bridge.index);
    record.kind == LinkKind::Bridge
        && end.is_some_and(|end| end.master.is_none() || bridge.is_some() && end.master != bridge)
}

/// The state of the link in the target, for an attachment without a host end.
fn read_link_state_in_target(ctx: &Context, record: &AttachmentRecord) -> KernelLinkState {
    let found =
        target_state::query_for_record(ctx, record).and_then(|target_state| match target_state {
            TargetState::Here(place) => {
                link::find(&mut place.open_netlink()?, record.owner.ifname.as_str())
                    .or_fail_with(|| "cannot look up the link".into())
            }
            _ => Ok(None),
        });
    let ours = |link: &Link| {
        link.matches_mac_or_owner_mark(record.primary_link().2, Some(&record.owner_mark()))
    };
    match found {
        Ok(link) => KernelLinkState::from_link(link.filter(ours).as_ref()),
        Err(_) => KernelLinkState::Unknown,
    }
}
