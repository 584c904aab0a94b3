//! Opens a target for requests, and reads the sysctls that their plans need.

use std::collections::BTreeSet;

use super::compare::counterpart;
use super::draft::ifname;
use crate::link::displaced;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::site::{Far, Site};
use netpipe_plan::addressing::{self, Families};
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_resolve::{Inside, Place};
use netpipe_spec::{Attachment, IfName};

/// Opens a target for these requests, and the far target of a veth pair. Reads the veth pairs that
/// end in it from the store.
pub fn open<'a>(
    ctx: &Context,
    place: &'a Place,
    far: Option<Place>,
    requests: &[&Attachment],
    records: &[AttachmentRecord],
) -> Result<Site<'a>> {
    let veths = ctx.registry()?.veths_to(&place.target)?;
    let mut site = open_among(ctx, place, requests, records, veths)?;
    let pair = requests.iter().find(|request| request.peer.is_some());
    if let (Some(pair), Some(far)) = (pair, far) {
        site.far = Some(Far::requested(far, &pair.peer_addresses)?);
    }
    Ok(site)
}

/// Like [`open`], with the veth pairs' far ends supplied by the caller.
pub fn open_among<'a>(
    ctx: &Context,
    place: &'a Place,
    requests: &[&Attachment],
    records: &[AttachmentRecord],
    veths: Vec<(IfName, Owner)>,
) -> Result<Site<'a>> {
    ctx.require_kernel()?;
    let site = Site::open(ctx, place, |inside| {
        let keys = requests
            .iter()
            .flat_map(|request| settings(request, place, inside, records, &veths));
        // Deduplicate, since each costs a read from the kernel.
        BTreeSet::from_iter(keys).into_iter().collect()
    })?;
    Ok(Site { veths, ..site })
}

/// The sysctls that a request's plan needs: those of its recorded interface, or else of the new
/// one.
fn settings(
    request: &Attachment,
    place: &Place,
    inside: &Inside,
    records: &[AttachmentRecord],
    veths: &[(IfName, Owner)],
) -> Vec<String> {
    let auto = request.wants_auto();
    let given = Families {
        v4: auto || request.asks_network(true),
        v6: auto || request.asks_network(false),
    };
    let families = Families::of(request.static_addresses().map(|address| address.ip)) | given;
    let of = |dev: &IfName, is_there| {
        addressing::settings(dev, families, &request.sysctls, inside, is_there)
    };
    let Some((record, _)) = counterpart(request, records) else {
        let dev = ifname(request, place, inside, records, veths);
        return of(&dev, inside.link(&dev).is_some());
    };
    let dev = &record.owner.ifname;
    let mut settings = addressing::settings_of(record, inside);
    settings.extend(of(dev, inside.link(dev).is_some()));
    if request.replace {
        // A recreated interface starts with the defaults.
        settings.extend(of(dev, false));
    }
    settings.extend(displaced::settings(record));
    settings
}
