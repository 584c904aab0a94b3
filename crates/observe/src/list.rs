//! Compares records with the kernel cheaply: one dump of the host's links serves all records with a
//! host end, and one of a router's links all its routed ones. `check` compares in detail.

use std::collections::HashMap;

use crate::elsewhere;
use netpipe_base::{Context as _, Result};
use netpipe_context::hints::spelling;
use netpipe_context::targets::renamed;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, links};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, Target, TenantName};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_tenants::lookup::open_router;

/// The kernel state of the end on the host or in the router, or else of the link in the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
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

impl Kernel {
    pub fn word(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Unplugged => "unplugged",
            Self::Missing => "missing",
            Self::Unknown => "unknown",
        }
    }

    fn of(link: Option<&Link>) -> Self {
        match link {
            Some(link) if link.up && link.running => Self::Up,
            Some(_) => Self::Down,
            None => Self::Missing,
        }
    }
}

/// A recorded attachment with its kernel state.
#[derive(Debug)]
pub struct Listed {
    pub record: AttachmentRecord,
    pub kernel: Kernel,
    /// For a veth pair between two targets, the far end and its state.
    pub far: Option<(AttachmentRecord, Kernel)>,
}

/// Lists the attachments of this host, or of one target. Warns about unreadable records.
pub fn list(ctx: &Context, target: Option<&Target>) -> Result<Vec<Listed>> {
    let registry = ctx.registry()?;
    let found = match target {
        Some(target) => {
            let name = ctx.recorded(target)?;
            let mut found = registry.all_of_target(&name)?;
            found.records.extend(registry.veth_records_to(&name)?);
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
            .map_or(Ok(()), |name| spelling::refuse_typo(ctx, name))
            .map(|()| Vec::new());
    }
    renamed::tell(ctx, &records);
    compared(ctx, records)
}

/// The chosen attachments of the other hosts, or those with an end in one target. Their kernels are not asked.
pub fn of_other_hosts(
    ctx: &Context,
    target: Option<&Target>,
    chosen: impl Fn(&AttachmentRecord) -> bool,
) -> Result<Vec<Listed>> {
    let hosts = elsewhere::hosts(ctx, |record| {
        let peer = record.peer.as_ref().map(|peer| &peer.target);
        chosen(record) && target.is_none_or(|it| *it == record.owner.target || Some(it) == peer)
    })?;
    elsewhere::warn_of_absent(ctx, &hosts);
    let listed = |record: AttachmentRecord| Listed {
        far: record.far().map(|far| (far, Kernel::Unknown)),
        kernel: Kernel::Unknown,
        record,
    };
    let records = hosts.into_iter().flat_map(|host| host.attachments);
    Ok(records.map(listed).collect())
}

/// Adds the kernel state to each record.
pub fn compared(ctx: &Context, records: Vec<AttachmentRecord>) -> Result<Vec<Listed>> {
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let host = links::list(&mut ctx.host_netlink()?)?;
    let links = by_name(&host);
    let mut routers = Routers::default();
    let listed = records.into_iter().map(|record| {
        let kernel = match &record.host_ifname {
            Some(_) if is_unplugged(&record, &links) => Kernel::Unplugged,
            Some(name) => Kernel::of(links.get(name.as_str()).copied()),
            None => {
                let port = routers.port(ctx, &record);
                port.unwrap_or_else(|| inside(ctx, &record))
            }
        };
        let far = record.far().map(|far| {
            let kernel = inside(ctx, &far);
            (far, kernel)
        });
        Listed {
            record,
            kernel,
            far,
        }
    });
    Ok(listed.collect())
}

/// The links of each router that was looked into; none of one that cannot be entered.
#[derive(Default)]
struct Routers(HashMap<TenantName, Option<Vec<Link>>>);

impl Routers {
    /// The state of a routed attachment's other end, which spares a question to the engine.
    fn port(&mut self, ctx: &Context, record: &AttachmentRecord) -> Option<Kernel> {
        let (tenant, port) = (record.tenant.as_ref()?, record.router_port.as_ref()?);
        let read = || {
            let router = open_router(ctx, tenant).ok()??;
            let links = router.run(|| link::list(&mut NetlinkSocket::open()?));
            links.ok()?.ok()
        };
        let links = self.0.entry(tenant.clone()).or_insert_with(read).as_ref()?;
        let found = links.iter().find(|link| link.name == port.as_str());
        Some(Kernel::of(found))
    }
}

/// The bridge or NIC of an attachment. A routed one has neither, and is known by its network.
pub fn link_of(record: &AttachmentRecord) -> String {
    match record.kind {
        LinkKind::Routed => record.plug(),
        _ => record.link.to_string(),
    }
}

pub fn by_name(links: &[Link]) -> HashMap<&str, &Link> {
    links
        .iter()
        .map(|link| (link.name.as_str(), link))
        .collect()
}

/// Whether an attachment's host end exists but is not a port of its Linux bridge.
pub fn is_unplugged(record: &AttachmentRecord, host: &HashMap<&str, &Link>) -> bool {
    let end = record.host_ifname.as_ref();
    let end = end.and_then(|name| host.get(name.as_str()));
    let bridge = host.get(record.link.as_str()).map(|bridge| bridge.index);
    record.kind == LinkKind::Bridge
        && end.is_some_and(|end| end.master.is_none() || bridge.is_some() && end.master != bridge)
}

/// The state of the link in the target, for an attachment without a host end.
fn inside(ctx: &Context, record: &AttachmentRecord) -> Kernel {
    let found = target_state::of(ctx, record).and_then(|target_state| match target_state {
        TargetState::Here(place) => link::find(&mut place.netlink()?, record.owner.ifname.as_str())
            .or_failed(|| "cannot look up the link".into()),
        _ => Ok(None),
    });
    let ours = |link: &Link| link.is_proven(record.handle().2, Some(&record.mark()));
    match found {
        Ok(link) => Kernel::of(link.filter(ours).as_ref()),
        Err(_) => Kernel::Unknown,
    }
}
