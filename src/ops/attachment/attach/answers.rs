//! Published ports answer by their attachment's default route, and the router drops what comes by another link.

use crate::plan::Step;
use crate::registry::record::AttachmentRecord;
use crate::spec::{Attachment, IfName};

/// The metric of default routes that leave the first place to those of published ports. It is above the kernel's
/// for IPv6, and below that of internal networks.
pub const BEHIND: u32 = 1536;

/// The interfaces of a target whose ports depend on the main table's default route.
fn dependent(records: &[AttachmentRecord]) -> impl Iterator<Item = &AttachmentRecord> {
    let has_table = |one: &AttachmentRecord| one.routes.iter().any(|route| route.table.is_some());
    let all = records.iter();
    all.filter(move |one| !one.publish.is_empty() && !has_table(one))
}

/// Whether the default routes that a network gives to a request have to stand behind those of `records`.
pub fn yields(request: &Attachment, records: &[AttachmentRecord]) -> bool {
    let is_asked = request.default_route
        || !request.gateways.is_empty()
        || request.static_addresses().any(|one| one.gateway.is_some());
    !is_asked && request.publish.is_empty() && dependent(records).next().is_some()
}

/// A warning if these steps take the default route from another interface's ports.
pub fn cut(steps: &[Step], records: &[AttachmentRecord]) -> Option<String> {
    let loses = |ifname: &IfName| {
        steps.iter().any(
            |step| matches!(step, Step::DelRoute(it) if it.route.is_default() && it.dev == *ifname),
        )
    };
    let mut all = dependent(records).map(|one| &one.owner.ifname);
    all.find(|ifname| loses(ifname)).map(|ifname| {
        format!(
            "the published ports of `{ifname}` lose their default route, and cannot answer: attach \
             `{ifname}` with `--route default,via=GATEWAY,table=N`, or publish all on one network"
        )
    })
}
