//! Compares records with the kernel roughly: one dump of the host's links serves all records with
//! an end there. `check` looks closer.

use std::collections::HashMap;

use crate::error::{Context as _, Result};
use crate::ops::Context;
use crate::ops::attachment::renamed;
use crate::ops::attachment::target_state::{self, TargetState};
use crate::ops::context::links;
use crate::ops::hints::spelling;
use crate::registry::record::AttachmentRecord;
use crate::spec::{LinkKind, Target};
use crate::sys::link::{self, Link};

/// The state in the kernel: of the host's end, or of the link in the target if there is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
    /// It is there, up, and has carrier.
    Up,
    /// It is there, but down or without carrier.
    Down,
    /// It is there, but not in its bridge.
    Unplugged,
    Missing,
    /// It is inside a target whose engine does not answer.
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

/// A recorded attachment with what the host has of it.
#[derive(Debug)]
pub struct Listed {
    pub record: AttachmentRecord,
    pub kernel: Kernel,
    /// The state of a wire's far end, as seen from there.
    pub far: Option<(AttachmentRecord, Kernel)>,
}

/// All attachments of this host, or of one target. It warns about unreadable records.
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

/// Records with what the host has of them.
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

/// Whether the host's end of an attachment is there, and not in its Linux bridge.
pub fn is_unplugged(record: &AttachmentRecord, host: &HashMap<&str, &Link>) -> bool {
    let end = record.host_ifname.as_ref();
    let end = end.and_then(|name| host.get(name.as_str()));
    let bridge = host.get(record.link.as_str()).map(|bridge| bridge.index);
    record.kind == LinkKind::Bridge
        && end.is_some_and(|end| end.master.is_none() || bridge.is_some() && end.master != bridge)
}

/// The state in the target, for an attachment without an end on the host.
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
