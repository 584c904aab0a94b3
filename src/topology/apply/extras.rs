//! Properties of an attachment that the file does not have. They matter only with --prune.

use crate::registry::lease::LeaseKind;
use crate::registry::record::AttachmentRecord;
use crate::spec::Attachment;

/// The properties that the record has and the request lacks, each as `it has the address …`.
pub(super) fn extras(request: &Attachment, record: &AttachmentRecord) -> Vec<String> {
    let mut found = Vec::new();
    if !request.wants_auto() {
        let wanted: Vec<_> = request.static_addresses().map(|one| one.ip).collect();
        let more = record.addresses.iter().filter(|ip| !wanted.contains(ip));
        found.extend(more.map(|ip| format!("it has the address {ip}")));
    }
    let asked: Vec<_> = request.addresses.iter().filter_map(LeaseKind::of).collect();
    let more = record.leasing.asks.iter();
    let more = more.filter(|kind| !asked.contains(kind));
    found.extend(more.map(|kind| format!("it requests {}", kind.word())));
    let routes = record.routes.iter();
    let more = routes.filter(|route| !request.routes.contains(route));
    found.extend(more.map(|route| format!("it has the route {route}")));
    let more = record
        .publish
        .iter()
        .filter(|port| !request.publish.contains(port));
    found.extend(more.map(|port| format!("it publishes {port}")));
    let more = record
        .aliases
        .iter()
        .filter(|name| !request.aliases.contains(name));
    found.extend(more.map(|name| format!("it has the alias `{name}`")));
    let settings = record.sysctls.iter();
    let more = settings.filter(|setting| !request.sysctls.contains(setting));
    found.extend(more.map(|setting| format!("it has the sysctl {setting}")));
    // A DHCP lease may bring its own default route.
    if !request.asks_network(true) && !request.asks_network(false) {
        found.extend(default_routes(request, record));
    }
    if let Some(vlan) = record.vlan.as_ref().filter(|_| request.vlan.is_none()) {
        found.push(format!("it is in VLAN {vlan}"));
    }
    if let Some(nic) = &record.nic {
        if nic.host_shim && !request.nic.host_shim {
            found.push("it has a host shim".into());
        }
        let sources = nic.sources.iter();
        let more = sources.filter(|mac| !request.nic.sources.contains(mac));
        found.extend(more.map(|mac| format!("it accepts frames from {mac}")));
    }
    if let (Some(peer), Some(asked)) = (&record.peer, &request.peer) {
        let wanted: Vec<_> = asked.addresses.iter().map(|one| one.ip).collect();
        let more = peer.addresses.iter().filter(|ip| !wanted.contains(ip));
        found.extend(more.map(|ip| format!("its other end has the address {ip}")));
    }
    found
}

fn default_routes(request: &Attachment, record: &AttachmentRecord) -> Vec<String> {
    let mut found = Vec::new();
    if !request.default_route {
        let given = request.static_addresses().filter_map(|one| one.gateway);
        let given: Vec<_> = given.chain(request.gateways.iter().copied()).collect();
        let more = record.gateways.iter().filter(|ip| !given.contains(ip));
        found.extend(more.map(|ip| format!("it has a default route via {ip}")));
        if record.default_route {
            found.push("it has a default route".into());
        }
    }
    if request.metric.is_none() && record.metric.is_some() {
        found.push("its default route has a metric".into());
    }
    found
}
