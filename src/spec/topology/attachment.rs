//! The attachments of a topology file: each key is an option of `netpipe attach`.

use super::problem::{Problems, Spot};
use super::reader::{Fields, Key, Keys, boolean, each, fields, join, keys, number, seconds, value};
use super::tree::{Entry, Node, Value};
use crate::error::{Error, Result};
use crate::spec::{
    AddressSpec, Attachment, DhcpOptions, LinkArg, LinkKind, LinkMode, LinkSpec, NetworkName,
    NicOptions, PeerSpec, PortVlan, RouteSpec, Shape, StaticAddress, Sysctl, Target, ip, subnet,
};

/// How long `wait: true` waits, in seconds.
const USUAL_WAIT: u32 = 60;

/// The longest wait, a day.
const LONGEST_WAIT: u32 = 86_400;

/// The keys of an attachment.
pub(super) static KEYS: Keys = Keys::new(|| {
    keys(
        "link address/addresses reserved ifname host-ifname vlan trunk svlan mode
         source-mac/source-macs host-shim vlan-filtering
         peer-ifname peer-address/peer-addresses peer-mac take-default-route pkey
         dhcp-client-id dhcp-hostname dhcp-timeout mac mtu gateway/gateways default-route metric
         route/routes sysctl/sysctls publish alias/aliases network subnet/subnets wait
         no-register no-probe same-subnet no-announce no-firewall replace shape peer-shape target",
    )
});

/// One attachment of a file.
#[derive(Debug, Clone)]
pub struct AttachmentItem {
    /// Where it is in the file.
    pub spot: Spot,
    /// Its name in messages, such as `attachments.web[0]`.
    pub path: String,
    /// Its link.
    pub link: LinkArg,
    /// The rest of the request. Its link is the one of `link` only where that says all.
    pub request: Attachment,
    /// For how many seconds its container is waited for.
    pub wait: Option<u32>,
}

/// Reads the attachments, grouped by target or each with its own.
pub(super) fn read(node: Option<&Node>, problems: &mut Problems) -> Vec<AttachmentItem> {
    const PATH: &str = "attachments";
    let Some(node) = node else {
        return Vec::new();
    };
    let entries = match &node.value {
        Value::Empty => return Vec::new(),
        Value::List(_) => {
            return each(node, PATH, |node, path| {
                read_one(node, path, None, problems)
            });
        }
        Value::Map(entries) => entries,
        Value::Text(_) => {
            let error = Error::usage("this is a text, not attachments")
                .hint("write targets as keys, and below each its attachments: web: - link: …");
            problems.add(node.spot, PATH, error);
            return Vec::new();
        }
    };
    let mut items = Vec::new();
    for Entry { spot, key, node } in entries {
        let path = join(PATH, key);
        let Some(target) = problems.sift(*spot, PATH, key.parse()) else {
            continue;
        };
        if let Value::List(_) | Value::Map(_) = &node.value {
            items.extend(each(node, &path, |node, path| {
                read_one(node, path, Some(&target), problems)
            }));
        } else {
            let error = Error::usage(format!("this is {}, not a list", node.kind()))
                .hint("list the target's attachments, each with its keys: - link: …");
            problems.add(node.spot, &path, error);
        }
    }
    items
}

fn read_one(
    node: &Node,
    path: &str,
    target: Option<&Target>,
    problems: &mut Problems,
) -> Option<AttachmentItem> {
    let found = fields(node, path, &KEYS, problems)?;
    let before = problems.count();
    let target = own_target(&found, target, problems);
    let link: Option<LinkArg> = found.one("link", problems);
    found.need("link", "give the link: link: br0", problems);
    let mut addresses: Vec<AddressSpec> = found.several("address", problems);
    if found.node("address").is_none() {
        let hint = "give one, a list, `auto`, or `none` for a bare link";
        match link {
            Some(LinkArg::Network(_)) => addresses.push(AddressSpec::Auto),
            _ => found.missing("address", hint, problems),
        }
    }
    let mut request = rest(&found, problems);
    let wait = found.parsed("wait", problems, wait).flatten();
    let (target, link) = (target?, link?);
    complete(&mut request, target, &link, addresses);
    if let Err(error) = add_peer(&found, &mut request, problems) {
        found.refuse("link", problems, error);
    }
    if problems.count() > before {
        return None;
    }
    // A served network gives the default route that a metric needs. Only the host knows whether it is one.
    let asked = request.default_route;
    request.default_route |= matches!(link, LinkArg::Network(_));
    let mut request = problems.sift(found.spot, &found.path, request.validated())?;
    request.default_route = asked;
    Some(AttachmentItem {
        spot: found.spot,
        path: found.path,
        link,
        request,
        wait,
    })
}

/// The target of an attachment: the key that it is under, or that it names.
fn own_target(
    found: &Fields<'_>,
    above: Option<&Target>,
    problems: &mut Problems,
) -> Option<Target> {
    let given: Option<Target> = found.one("target", problems);
    match (above, given) {
        (Some(_), Some(_)) => {
            let error = Error::usage("the target is named twice")
                .hint("it is the key above: leave `target` out");
            found.refuse("target", problems, error);
            None
        }
        (None, None) => {
            found.missing("target", "give one: target: web", problems);
            None
        }
        (above, own) => above.cloned().or(own),
    }
}

/// Gives a request what it was read without.
fn complete(request: &mut Attachment, target: Target, link: &LinkArg, addresses: Vec<AddressSpec>) {
    request.target = target;
    request.addresses = addresses;
    match link {
        LinkArg::Link(link) => request.link = link.clone(),
        LinkArg::Network(name) => {
            request.network.get_or_insert_with(|| name.clone());
        }
        LinkArg::Veth(target) => {
            request.link.kind = Some(LinkKind::Veth);
            request.peer = Some(PeerSpec::new(target.clone()));
        }
        LinkArg::Nic(kind, _) => request.link.kind = *kind,
    }
}

/// A request but for its target, link and addresses.
fn rest(found: &Fields<'_>, problems: &mut Problems) -> Attachment {
    let link = LinkSpec {
        kind: None,
        name: crate::spec::IfName::eth(0),
    };
    let mut request = Attachment::new(Target::Pid(1), link, Vec::new());
    request.reserved = found.flag("reserved", problems);
    request.ifname = found.one("ifname", problems);
    request.host_ifname = found.one("host-ifname", problems);
    request.vlan = vlan(found, problems);
    let mode: Option<LinkMode> = found.one("mode", problems);
    request.nic = NicOptions {
        mode: mode.and_then(LinkMode::of_nic),
        sources: found.several("source-mac", problems),
        svlan: found.one("svlan", problems),
        host_shim: found.flag("host-shim", problems),
    };
    request.vlan_filtering = found.flag("vlan-filtering", problems);
    request.ipoib.mode = mode.and_then(LinkMode::of_ipoib);
    request.ipoib.pkey = found.one("pkey", problems);
    request.take_default_route = found.flag("take-default-route", problems);
    request.dhcp = dhcp(found, problems);
    request.mac = found.one("mac", problems);
    request.mtu = found.one("mtu", problems);
    request.gateways = found.several_parsed("gateway", problems, ip);
    request.default_route = found.flag("default-route", problems);
    request.metric = found.parsed("metric", problems, number);
    request.routes = found.all::<RouteSpec>("route", problems);
    request.sysctls = sysctls(found, problems);
    request.publish = found.several("publish", problems);
    request.aliases = found.several("alias", problems);
    request.network = found.one::<NetworkName>("network", problems);
    request.subnets = found.several_parsed("subnet", problems, subnet);
    request.register = !found.flag("no-register", problems);
    request.probe = !found.flag("no-probe", problems);
    request.same_subnet = found.flag("same-subnet", problems);
    request.announce = !found.flag("no-announce", problems);
    request.firewall = !found.flag("no-firewall", problems);
    request.replace = found.flag("replace", problems);
    request.shape = shape(found, "shape", problems);
    request
}

/// Settings as a list of `KEY=VALUE`, or as a mapping.
fn dhcp(found: &Fields<'_>, problems: &mut Problems) -> DhcpOptions {
    DhcpOptions {
        client_id: found.one("dhcp-client-id", problems),
        hostname: found.one("dhcp-hostname", problems),
        timeout: found.one("dhcp-timeout", problems),
    }
}

fn vlan(found: &Fields<'_>, problems: &mut Problems) -> Option<PortVlan> {
    let access = found.one("vlan", problems).map(PortVlan::Access);
    let trunk = found.one("trunk", problems).map(PortVlan::Trunk);
    if access.is_some() && trunk.is_some() {
        let error = Error::usage("`vlan` and `trunk` exclude each other")
            .hint("a trunk can have an untagged VLAN: trunk: 10,20,native=5");
        found.refuse("trunk", problems, error);
    }
    access.or(trunk)
}

fn sysctls(found: &Fields<'_>, problems: &mut Problems) -> Vec<Sysctl> {
    let Some(Node {
        value: Value::Map(entries),
        ..
    }) = found.node("sysctl")
    else {
        return found.all("sysctl", problems);
    };
    let path = found.path_of("sysctl");
    let read = entries.iter().filter_map(|entry| {
        let path = join(&path, &entry.key);
        value(&entry.node, &path, problems, |text| {
            format!("{}={text}", entry.key).parse()
        })
    });
    read.collect()
}

fn wait(text: &str) -> Result<Option<u32>> {
    let hint = "write true, or a number of seconds from 1 to 86400";
    match boolean(text) {
        Some(waits) => Ok(waits.then_some(USUAL_WAIT)),
        None => seconds(text, LONGEST_WAIT, hint).map(Some),
    }
}

/// The options of a veth pair's far end.
fn add_peer(found: &Fields<'_>, request: &mut Attachment, problems: &mut Problems) -> Result<()> {
    const OPTIONS: [&str; 4] = ["peer-ifname", "peer-address", "peer-mac", "peer-shape"];
    let (ifname, mac) = (
        found.one("peer-ifname", problems),
        found.one("peer-mac", problems),
    );
    let addresses: Vec<StaticAddress> = found.several("peer-address", problems);
    let shape = shape(found, "peer-shape", problems);
    if let Some(peer) = &mut request.peer {
        (peer.ifname, peer.mac) = (ifname, mac);
        (peer.addresses, peer.shape) = (addresses, shape);
        return Ok(());
    }
    match OPTIONS.into_iter().find(|key| found.node(key).is_some()) {
        Some(key) => Err(
            Error::usage(format!("`{key}` needs the link `veth:TARGET`"))
                .hint("name the other target as the link: link: veth:TARGET"),
        ),
        None => Ok(()),
    }
}

fn shape(found: &Fields<'_>, key: &str, problems: &mut Problems) -> Option<Shape> {
    let node = found.node(key)?;
    let path = found.path_of(key);
    let before = problems.count();
    let keys = Shape::FIELDS.map(|name| Key { name, plural: None });
    let found = fields(node, &path, &keys, problems)?;
    let shape = Shape {
        rate: found.one("rate", problems),
        burst: found.one("burst", problems),
        latency: found.one("latency", problems),
        delay: found.one("delay", problems),
        jitter: found.one("jitter", problems),
        loss: found.one("loss", problems),
        duplicate: found.one("duplicate", problems),
        corrupt: found.one("corrupt", problems),
        reorder: found.one("reorder", problems),
    };
    if problems.count() > before {
        return None;
    }
    problems.sift(node.spot, &path, shape.validated())
}
