//! Compares records with the kernel cheaply: one dump of the host's links serves all records with a
//! host end. `check` compares in detail.

use std::collections::HashMap;

use crate::error::{Context as _, Result};
use crate::ops::Context;
use crate::ops::context::links;
use crate::ops::hints::spelling;
use crate::ops::targets::renamed;
use crate::ops::targets::target_state::{self, TargetState};
use crate::registry::record::AttachmentRecord;
use crate::spec::{LinkKind, Target};
use crate::sys::link::{self, Link};

/// The kernel state of the host end, or of the link in the target if there is no host end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
    /// Up and with carrier.
    Up,
    /// Down or without carrier.
    Down,
    /// Not a port of its bridge.
    Unplugged,
    Missing,
    /// The target's engine does not answer.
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

/// Adds the kernel state to each record.
pub(crate) fn compared(ctx: &Context, records: Vec<AttachmentRecord>) -> Result<Vec<Listed>> {
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let host = links::list(&mut ctx.host_netlink()?)?;
    let links = by_name(&host);
    let listed = records.into_iter().map(|record| {
        let kernel = match &record.host_ifname {
            Some(_) if is_unplugged(&record, &links) => Kernel::Unplugged,
            Some(name) => Kernel::of(links.get(name.as_str()).copied()),
            None => inside(ctx, &record),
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
