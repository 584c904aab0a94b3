//! The attachments of a topology file: each key is an option of `netpipe attach`.

use std::sync::LazyLock;

use super::declared::DeclaredKeys;
use super::problem::{Problems, Spot};
use super::reader::{Fields, Keys, boolean, each, fields, join, keys, number, seconds, value};
use super::tree::{Entry, Node, Value};
use super::write::Fill;
use crate::{
    AddressSpec, Attachment, IfName, LinkArg, LinkConfig, LinkKind, LinkSpec, PeerSpec, Shape,
    Sysctl, Target, TargetArg,
};
use netpipe_base::{Error, Result};

/// How long `wait: true` waits, in seconds.
const USUAL_WAIT: u32 = 60;

/// The longest wait, a day.
const LONGEST_WAIT: u32 = 86_400;

static OPTIONS: LazyLock<DeclaredKeys<LinkConfig>> = LazyLock::new(DeclaredKeys::new);
static SHAPE_OPTIONS: LazyLock<DeclaredKeys<Shape>> = LazyLock::new(DeclaredKeys::new);

/// The keys of an attachment.
pub(super) static KEYS: Keys = Keys::new(|| {
    let others = keys("wait shape peer-shape target");
    [keys("link address/addresses"), OPTIONS.list_keys(), others].concat()
});

/// The order in which `export` writes keys. Those that are not listed follow.
const ORDER: &str = "link ifname address reserved dhcp-client-id dhcp-hostname dhcp-timeout vlan
    trunk svlan vlan-filtering mode source-mac host-shim pkey host-ifname mac mtu gateway
    default-route metric route sysctl publish alias service in out no-register network same-subnet no-announce
    no-firewall peer-ifname peer-address peer-mac peer-shape take-default-route shape";

/// One attachment of a file.
#[derive(Debug, Clone)]
pub struct AttachmentItem {
    pub spot: Spot,
    /// Its name in messages, such as `attachments.web[0]`.
    pub path: String,
    pub link: LinkArg,
    /// The rest of the request. Its link is the one of `link` only where that says all.
    pub request: Attachment,
    /// Whether its target is the bare word `host`. The request has the container of that name until a host settles it.
    pub is_host_word: bool,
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
    target: Option<&TargetArg>,
    problems: &mut Problems,
) -> Option<AttachmentItem> {
    let found = fields(node, path, &KEYS, problems)?;
    let before = problems.count();
    let target = own_target(&found, target, problems);
    let link: Option<LinkArg> = found.one("link", problems);
    found.need("link", "specify the link: link: br0", problems);
    let mut addresses: Vec<AddressSpec> = found.several("address", problems);
    if found.node("address").is_none() {
        let hint = "specify one, a list, `auto`, or `none` for a bare link";
        match link {
            Some(LinkArg::Network(_)) => addresses.push(AddressSpec::Auto),
            _ => found.missing("address", hint, problems),
        }
    }
    let config = config(&found, problems);
    let shapes = ["shape", "peer-shape"].map(|key| shape(&found, key, problems));
    let wait = found.parsed("wait", problems, wait).flatten();
    let (target, link) = (target?, link?);
    let is_host_word = target == TargetArg::HostWord;
    let mut request = request(target.or_container(), &link, addresses, config);
    request.shape = shapes[0];
    let mut keys = ["peer-ifname", "peer-address", "peer-mac", "peer-shape"].into_iter();
    if let Some(peer) = &mut request.peer {
        peer.shape = shapes[1];
    } else if let Some(key) = keys.find(|key| found.node(key).is_some()) {
        let error = Error::usage(format!("`{key}` needs the link `veth:TARGET`"))
            .hint("specify the other target as the link: link: veth:TARGET");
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
        is_host_word,
        wait,
    })
}

/// The target of an attachment: the key that it is under, or that it names.
fn own_target(
    found: &Fields<'_>,
    above: Option<&TargetArg>,
    problems: &mut Problems,
) -> Option<TargetArg> {
    let given: Option<TargetArg> = found.one("target", problems);
    match (above, given) {
        (Some(_), Some(_)) => {
            let error = Error::usage("the target is named twice")
                .hint("it is the key above: leave `target` out");
            found.refuse("target", problems, error);
            None
        }
        (None, None) => {
            found.missing("target", "specify one: target: web", problems);
            None
        }
        (above, own) => above.cloned().or(own),
    }
}

/// The request, with as much of its link as is known without the host.
fn request(
    target: Target,
    link: &LinkArg,
    addresses: Vec<AddressSpec>,
    config: LinkConfig,
) -> Attachment {
    let (kind, name) = (None, IfName::eth(0));
    let mut request = Attachment::new(target, LinkSpec { kind, name }, addresses);
    request.config = config;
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
    request
}

fn config(found: &Fields<'_>, problems: &mut Problems) -> LinkConfig {
    // Files have their own message for a bad number, and may give sysctls as a mapping.
    let options = OPTIONS.read_options(found, &["metric", "sysctl"], problems);
    let config = LinkConfig {
        metric: found.parsed("metric", problems, number),
        sysctls: sysctls(found, problems),
        ..options.unwrap_or_default()
    };
    if config.vlan.is_some() && config.trunk.is_some() {
        let error = Error::usage("`vlan` and `trunk` exclude each other")
            .hint("a trunk can have an untagged VLAN: trunk: 10,20,native=5");
        found.refuse("trunk", problems, error);
    }
    config
}

/// Adds the options that are set to an attachment's other keys, and sorts all keys.
pub fn write_config(out: &mut Fill, config: &LinkConfig) {
    out.add_options(config);
    out.sort(ORDER);
}

/// Settings as a list of `KEY=VALUE`, or as a mapping.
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

fn shape(found: &Fields<'_>, key: &str, problems: &mut Problems) -> Option<Shape> {
    let node = found.node(key)?;
    let path = found.path_of(key);
    let before = problems.count();
    let found = fields(node, &path, &SHAPE_OPTIONS.list_keys(), problems)?;
    let shape = SHAPE_OPTIONS.read_options(&found, &[], problems)?;
    if problems.count() > before {
        return None;
    }
    problems.sift(node.spot, &path, shape.validated())
}

#[cfg(test)]
mod tests {
    use super::{Fill, write_config};
    use crate::topology::Part;
    use crate::{Topology, listed, samples};

    #[test]
    fn every_option_is_written_and_read_back() {
        for [needed, option, ..] in samples::all() {
            let args = samples::parse(&format!("{needed} {option}"));
            let mut out = Fill::new();
            out.value("link", needed.split(' ').next().unwrap());
            out.value("address", listed(&args.addresses));
            write_config(&mut out, &args.options);
            let item = serde_json::to_string(&Part::from(out)).unwrap();
            let file = format!("version: 1\nattachments: {{web: {item}}}");
            let read = Topology::parse(&file).unwrap();
            assert_eq!(read.attachments[0].request.config, args.options, "{item}");
        }
    }
}
