//! Opens a target for requests, with the settings that their plans must know.

use std::collections::BTreeSet;

use super::compare::counterpart;
use super::draft::ifname;
use crate::error::Result;
use crate::ops::Context;
use crate::ops::attachment::link::displaced;
use crate::ops::targets::site::{Far, Site};
use crate::plan::addressing::{self, Families};
use crate::registry::record::{AttachmentRecord, Owner};
use crate::resolve::{Inside, Place};
use crate::spec::{Attachment, IfName};

/// Opens a target, and the other one of a wire, for these requests. The wires that end in it are
/// read from the store.
pub fn open<'a>(
    ctx: &Context,
    (place, far): (&'a Place, Option<Place>),
    requests: &[&Attachment],
    records: &[AttachmentRecord],
) -> Result<Site<'a>> {
    let veths = ctx.registry()?.veths_to(&place.target)?;
    let mut site = open_among(ctx, place, requests, records, veths)?;
    let peer = requests.iter().find_map(|request| request.peer.as_ref());
    if let (Some(peer), Some(far)) = (peer, far) {
        site.far = Some(Far::requested(far, peer)?);
    }
    Ok(site)
}

/// The same with the far ends of wires at hand.
pub fn open_among<'a>(
    ctx: &Context,
    place: &'a Place,
    requests: &[&Attachment],
    records: &[AttachmentRecord],
    veths: Vec<(IfName, Owner)>,
) -> Result<Site<'a>> {
    let site = Site::open(ctx, place, |inside| {
        let keys = requests
            .iter()
            .flat_map(|request| settings(request, (place, inside), records, &veths));
        // Each once, for it is read from the kernel.
        BTreeSet::from_iter(keys).into_iter().collect()
    })?;
    Ok(Site { veths, ..site })
}

/// The settings that planning a request must know: those of the recorded interface that it
/// means, or else of the new one.
fn settings(
    request: &Attachment,
    (place, inside): (&Place, &Inside),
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
        let dev = ifname(request, (place, inside), records, veths);
        return of(&dev, inside.link(&dev).is_some());
    };
    let dev = &record.owner.ifname;
    let mut settings = addressing::settings_of(record, inside);
    settings.extend(of(dev, inside.link(dev).is_some()));
    if request.replace {
        // Made anew it starts with the defaults.
        settings.extend(of(dev, false));
    }
    settings.extend(displaced::settings(record));
    settings
}
