//! Finds the recorded attachment that a request means, and how the two differ.

use ipnetwork::IpNetwork;

use crate::error::Error;
use crate::registry::lease::LeaseKind;
use crate::registry::record::AttachmentRecord;
use crate::resolve::place::canonical;
use crate::spec::{Attachment, LinkKind};

/// The differences between a request and a record.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// The contradictions, each as `MTU is 1500, not 9000`.
    pub conflicts: Vec<String>,
    /// The number of conflicts that are only a different prefix length.
    pub resized: usize,
    /// Static addresses that the attachment lacks.
    pub addresses: Vec<IpNetwork>,
    pub auto: bool,
    pub asks: Vec<LeaseKind>,
}

impl Difference {
    /// Whether the attachment already satisfies the request.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the request adds static or `auto` addresses.
    pub fn adds_addresses(&self) -> bool {
        self.auto || !self.addresses.is_empty()
    }

    /// Whether prefix lengths are the only conflicts.
    pub fn only_resizes(&self) -> bool {
        self.resized > 0 && self.resized == self.conflicts.len()
    }

    /// Collects the requested addresses that are missing or have another prefix length.
    fn check_addresses(&mut self, request: &Attachment, record: &AttachmentRecord) {
        for ip in request.static_addresses().map(|address| address.ip) {
            if record.addresses.contains(&ip) {
                continue;
            }
            let mut held = record.addresses.iter();
            match held.find(|held| held.ip() == ip.ip()) {
                None => self.addresses.push(ip),
                Some(held) => {
                    let (is, asked) = (held.prefix(), ip.prefix());
                    let what = format!("it has {} as /{is}, not /{asked}", ip.ip());
                    self.conflicts.push(what);
                    self.resized += 1;
                }
            }
        }
    }

    /// Adds a conflict if a requested value differs.
    fn check(&mut self, what: &str, is: &impl ToString, asked: Option<impl ToString>) {
        let is = is.to_string();
        let asked = asked.map(|asked| asked.to_string());
        if let Some(asked) = asked.filter(|asked| *asked != is) {
            self.conflicts
                .push(format!("its {what} is {is}, not {asked}"));
        }
    }
}

/// The value as text, or `nothing`.
fn or<T: ToString>(value: Option<T>, nothing: &str) -> String {
    value.map_or_else(|| nothing.to_owned(), |value| value.to_string())
}

/// Compares a request with a record. Options that the request omits are ignored.
pub fn difference(request: &Attachment, record: &AttachmentRecord) -> Difference {
    let mut found = Difference::default();
    let (plug, wanted_plug) = plugs(request, record);
    found.check("link", &plug, Some(wanted_plug));
    found.check("kind", &record.kind, request.link.kind);
    found.check("MAC", &record.mac, request.mac.as_ref().map(|mac| mac.0));
    // A tunnel on the bridge may have lowered the MTU since.
    let mtu = request
        .mtu
        .filter(|asked| record.asked_mtu != Some(asked.0));
    found.check("MTU", &record.mtu, mtu);
    of_kind(request, record, &mut found);
    if !record.leasing.asks.is_empty() {
        told(request, record, &mut found);
    }
    let host_ifname = or(record.host_ifname.as_ref(), "none");
    found.check("host interface", &host_ifname, request.host_ifname.as_ref());
    let network = or(record.network.as_ref(), "none");
    found.check("network", &network, request.network.as_ref());
    found.check("metric", &or(record.metric, "the default"), request.metric);
    let vlan = or(record.vlan.as_ref(), "none");
    found.check("VLAN", &vlan, request.vlan.as_ref());
    of_nic(request, record, &mut found);
    let conflict = match (record.network.is_some(), request.register) {
        (true, false) => Some("its addresses are registered"),
        (false, true) => Some("its addresses are not registered"),
        _ => None,
    };
    found.conflicts.extend(conflict.map(str::to_owned));
    found.conflicts.extend(missing_parts(request, record));
    found.check_addresses(request, record);
    let asks = request.addresses.iter().filter_map(LeaseKind::of);
    let more = asks.filter(|kind| !record.leasing.asks.contains(kind));
    found.asks = more.collect();
    found.auto = request.wants_auto() && !record.auto;
    found
}

/// Compares the options of a macvlan or ipvlan.
fn of_nic(request: &Attachment, record: &AttachmentRecord, found: &mut Difference) {
    let nic = record.nic.as_ref();
    let mode = or(nic.map(|nic| nic.mode), "none");
    found.check("mode", &mode, request.nic.mode);
    let svlan = or(nic.and_then(|nic| nic.svlan), "none");
    let asked = request.nic.svlan;
    // A request that names a NIC's VLAN also fixes the outer VLAN, even by omitting it.
    let says = asked.is_some() || nic.is_some() && request.vlan.is_some();
    found.check("provider's VLAN", &svlan, says.then(|| or(asked, "none")));
}

/// Compares the options of IPoIB links and veth pairs.
fn of_kind(request: &Attachment, record: &AttachmentRecord, found: &mut Difference) {
    let (was, asked) = (&record.ipoib, &request.ipoib);
    found.check("partition", &or(was.pkey, "the parent's"), asked.pkey);
    found.check("mode", &or(was.mode, "the parent's"), asked.mode);
    if let (Some(is), Some(asked)) = (&record.peer, &request.peer) {
        found.check("other end", &is.ifname, asked.ifname.as_ref());
        found.check(
            "other end's MAC",
            &is.mac,
            asked.mac.as_ref().map(|mac| mac.0),
        );
    }
}

/// Compares the DHCP client options. The timeout is not part of an attachment's identity.
fn told(request: &Attachment, record: &AttachmentRecord, found: &mut Difference) {
    let (is, asked) = (&record.leasing.told, &request.dhcp);
    let client_id = or(is.client_id.as_ref(), "the owner's");
    found.check("DHCP client id", &client_id, asked.client_id.as_ref());
    let hostname = or(is.hostname.as_ref(), "the owner's");
    found.check("DHCP host name", &hostname, asked.hostname.as_ref());
}

/// The recorded link and the requested one.
fn plugs(request: &Attachment, record: &AttachmentRecord) -> (String, String) {
    match (&record.peer, &request.peer) {
        (Some(peer), Some(_)) => {
            let plug = format!("{}:{}", LinkKind::Veth, peer.target);
            (plug, request.plug())
        }
        (None, Some(_)) => (record.plug(), request.plug()),
        (_, None) if request.link.kind == Some(LinkKind::Routed) => (record.plug(), request.plug()),
        (_, None) => (record.plug(), request.link.name.to_string()),
    }
}

/// Requested properties that the attachment lacks.
fn missing_parts(request: &Attachment, record: &AttachmentRecord) -> Vec<String> {
    let mut missing = Vec::new();
    if let (Some(is), Some(asked)) = (&record.peer, &request.peer) {
        let lacks = asked.addresses.iter().map(|address| address.ip);
        for ip in lacks.filter(|ip| !is.addresses.contains(ip)) {
            missing.push(format!("its other end has no address {ip}"));
        }
    }
    let given = request.static_addresses().filter_map(|a| a.gateway);
    let gateways = given.chain(request.gateways.iter().copied());
    for gateway in gateways.filter(|gateway| !record.gateways.contains(gateway)) {
        missing.push(format!("it has no default route via {gateway}"));
    }
    if request.default_route && record.gateways.is_empty() && !record.default_route {
        missing.push("it has no default route".into());
    }
    let nic = record.nic.as_ref();
    if request.nic.host_shim && !nic.is_some_and(|nic| nic.host_shim) {
        missing.push("it has no host shim".into());
    }
    for mac in &request.nic.sources {
        if !nic.is_some_and(|nic| nic.sources.contains(mac)) {
            missing.push(format!("it does not accept frames from {mac}"));
        }
    }
    for port in request
        .publish
        .iter()
        .filter(|port| !record.publish.contains(port))
    {
        missing.push(format!("it does not publish {port}"));
    }
    for alias in request
        .aliases
        .iter()
        .filter(|alias| !record.aliases.contains(alias))
    {
        missing.push(format!("it has no alias `{alias}`"));
    }
    let routes = request.routes.iter();
    for route in routes.filter(|route| !record.routes.contains(route)) {
        missing.push(format!("it has no route {route}"));
    }
    let settings = request.sysctls.iter();
    for setting in settings.filter(|setting| !record.sysctls.contains(setting)) {
        missing.push(format!("it lacks the sysctl {setting}"));
    }
    missing
}

/// The attachment that a request refers to: that of the named interface, or else one that satisfies
/// it, if need be with other prefix lengths. Ports and aliases alone are no reason for a second one in a network.
pub fn counterpart<'r>(
    request: &Attachment,
    records: &'r [AttachmentRecord],
) -> Option<(&'r AttachmentRecord, Difference)> {
    let compared = || {
        let all = records.iter();
        all.map(|record| (record, difference(request, record)))
    };
    if let Some(ifname) = &request.ifname {
        return compared().find(|(record, _)| record.owner.ifname == *ifname);
    }
    let has_all = |(record, difference): &(&AttachmentRecord, Difference)| {
        let asks = request.asks_network(true) || request.asks_network(false);
        let bare = request.static_addresses().next().is_none() && !request.wants_auto() && !asks;
        difference.is_none() && (!bare || record.own_addresses().is_empty())
    };
    let resized = || compared().find(|(_, difference)| difference.only_resizes());
    let is_same_place = |(record, difference): &(&AttachmentRecord, Difference)| {
        let offers = !request.publish.is_empty() || !request.aliases.is_empty();
        let is_in = request.network.is_some() && record.network == request.network;
        offers && is_in && !request.same_subnet && difference.addresses.is_empty()
    };
    let offering = || compared().find(is_same_place);
    compared().find(has_all).or_else(resized).or_else(offering)
}

pub fn conflict(record: &AttachmentRecord, difference: &Difference) -> Error {
    let what = difference.conflicts.join("; ");
    let error = Error::conflict(format!(
        "`{}` is attached already, and {what}",
        record.owner.ifname
    ));
    error.hint(match difference.only_resizes() {
        true => "give --replace to attach it again",
        false => "give --replace to attach it again, or another --ifname",
    })
}

/// Copies the replaced attachment's shape into the request. Shaping is set by its own command, and
/// lasts until it is cleared or changed.
pub fn keep_shape(request: &Attachment, before: &AttachmentRecord) -> Attachment {
    let mut request = request.clone();
    request.shape = request.shape.or(before.shape);
    if let (Some(wanted), Some(end)) = (&mut request.peer, &before.peer) {
        let named = wanted.ifname.as_ref();
        if canonical(&wanted.target) == end.target && named.is_none_or(|name| *name == end.ifname) {
            wanted.shape = wanted.shape.or(end.shape);
        }
    }
    request
}
