//! The attachments of a topology file: each key is an option of `netpipe attach`.

use std::sync::LazyLock;

use super::field_reader::{
    AllowedYamlKeys, MappingFields, allowed_keys_from_names, join_key_path,
    parse_mapping_with_known_keys, parse_one_or_many, parse_scalar, parse_u32, parse_wait_seconds,
    parse_yaml_bool,
};
use super::option_keys::CliOptionsAsYamlKeys;
use super::problem::{FilePosition, FileProblems};
use super::yaml_tree::{YamlMapEntry, YamlNode, YamlValue};
use super::yaml_writer::MappingBuilder;
use crate::{
    AddressSpec, AttachLinkOptions, AttachRequest, IfName, LinkArg, LinkKind, LinkSpec, Sysctl,
    Target, TargetArg, TrafficShape, VethPeerSpec,
};
use netpipe_base::{Error, Result};

/// How long `wait: true` waits, in seconds.
const DEFAULT_WAIT_SECS: u32 = 60;

/// The longest wait, a day.
const MAX_WAIT_SECS: u32 = 86_400;

static ATTACH_OPTIONS: LazyLock<CliOptionsAsYamlKeys<AttachLinkOptions>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);
static SHAPE_OPTIONS: LazyLock<CliOptionsAsYamlKeys<TrafficShape>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);

/// The keys of an attachment.
pub(super) static ATTACHMENT_KEYS: AllowedYamlKeys = AllowedYamlKeys::new(|| {
    let others = allowed_keys_from_names("wait shape peer-shape target");
    [
        allowed_keys_from_names("link address/addresses"),
        ATTACH_OPTIONS.list_keys(),
        others,
    ]
    .concat()
});

/// The order in which `export` writes keys. Those that are not listed follow.
const EXPORT_KEY_ORDER: &str = "link ifname address reserved dhcp-client-id dhcp-hostname dhcp-timeout vlan
    trunk svlan vlan-filtering mode source-mac host-shim pkey host-ifname mac mtu gateway
    default-route metric route sysctl publish alias service in out no-register network same-subnet no-announce
    no-firewall peer-ifname peer-address peer-mac peer-shape take-default-route shape";

/// One attachment of a file.
#[derive(Debug, Clone)]
pub struct AttachmentItem {
    pub spot: FilePosition,
    /// Its name in messages, such as `attachments.web[0]`.
    pub path: String,
    pub link: LinkArg,
    /// The rest of the request. Its link is the one of `link` only where that says all.
    pub request: AttachRequest,
    /// Whether its target is the bare word `host`. The request has the container of that name until a host settles it.
    pub is_host_word: bool,
    /// For how many seconds its container is waited for.
    pub wait: Option<u32>,
}

/// Reads the attachments, grouped by target or each with its own.
pub(super) fn parse_attachments(
    node: Option<&YamlNode>,
    problems: &mut FileProblems,
) -> Vec<AttachmentItem> {
    const SECTION_KEY: &str = "attachments";
    let Some(node) = node else {
        return Vec::new();
    };
    let entries = match &node.value {
        YamlValue::Empty => return Vec::new(),
        YamlValue::List(_) => {
            return parse_one_or_many(node, SECTION_KEY, |node, path| {
                parse_attachment(node, path, None, problems)
            });
        }
        YamlValue::Map(entries) => entries,
        YamlValue::Text(_) => {
            let error = Error::usage("this is a text, not attachments")
                .with_hint("write targets as keys, and below each its attachments: web: - link: …");
            problems.add(node.spot, SECTION_KEY, error);
            return Vec::new();
        }
    };
    let mut items = Vec::new();
    for YamlMapEntry { spot, key, node } in entries {
        let path = join_key_path(SECTION_KEY, key);
        let Some(target) = problems.ok_or_add(*spot, SECTION_KEY, key.parse()) else {
            continue;
        };
        if let YamlValue::List(_) | YamlValue::Map(_) = &node.value {
            items.extend(parse_one_or_many(node, &path, |node, path| {
                parse_attachment(node, path, Some(&target), problems)
            }));
        } else {
            let error = Error::usage(format!("this is {}, not a list", node.type_description()))
                .with_hint("list the target's attachments, each with its keys: - link: …");
            problems.add(node.spot, &path, error);
        }
    }
    items
}

fn parse_attachment(
    node: &YamlNode,
    path: &str,
    target: Option<&TargetArg>,
    problems: &mut FileProblems,
) -> Option<AttachmentItem> {
    let found = parse_mapping_with_known_keys(node, path, &ATTACHMENT_KEYS, problems)?;
    let before = problems.count();
    let target = parse_target(&found, target, problems);
    let link: Option<LinkArg> = found.parse_one("link", problems);
    found.require_key("link", "specify the link: link: br0", problems);
    let mut addresses: Vec<AddressSpec> = found.parse_comma_list("address", problems);
    if found.value_node("address").is_none() {
        let hint = "specify one, a list, `auto`, or `none` for a bare link";
        match link {
            Some(LinkArg::Network(_)) => addresses.push(AddressSpec::Auto),
            _ => found.report_missing_key("address", hint, problems),
        }
    }
    let config = parse_attach_link_options(&found, problems);
    let shapes = ["shape", "peer-shape"].map(|key| parse_traffic_shape(&found, key, problems));
    let wait = found
        .parse_one_with("wait", problems, parse_wait_as_bool_or_seconds)
        .flatten();
    let target = target?;
    let link = link?;
    let is_host_word = target == TargetArg::HostWord;
    let mut request =
        build_attach_request(target.into_target_as_container(), &link, addresses, config);
    request.shape = shapes[0];
    let mut keys = ["peer-ifname", "peer-address", "peer-mac", "peer-shape"].into_iter();
    if let Some(peer) = &mut request.peer {
        peer.shape = shapes[1];
    } else if let Some(key) = keys.find(|key| found.value_node(key).is_some()) {
        let error = Error::usage(format!("`{key}` needs the link `veth:TARGET`"))
            .with_hint("specify the other target as the link: link: veth:TARGET");
        found.report_error_at_key("link", problems, error);
    }
    if problems.count() > before {
        return None;
    }
    // A served network gives the default route that a metric needs. Only the host knows whether it is one.
    let asked = request.default_route;
    request.default_route |= matches!(link, LinkArg::Network(_));
    let mut request = problems.ok_or_add(found.spot, &found.path, request.validated())?;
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
fn parse_target(
    found: &MappingFields<'_>,
    above: Option<&TargetArg>,
    problems: &mut FileProblems,
) -> Option<TargetArg> {
    let given: Option<TargetArg> = found.parse_one("target", problems);
    match (above, given) {
        (Some(_), Some(_)) => {
            let error = Error::usage("the target is named twice")
                .with_hint("it is the key above: leave `target` out");
            found.report_error_at_key("target", problems, error);
            None
        }
        (None, None) => {
            found.report_missing_key("target", "specify one: target: web", problems);
            None
        }
        (above, own) => above.cloned().or(own),
    }
}

/// The request, with as much of its link as is known without the host.
fn build_attach_request(
    target: Target,
    link: &LinkArg,
    addresses: Vec<AddressSpec>,
    config: AttachLinkOptions,
) -> AttachRequest {
    let kind = None;
    let name = IfName::eth_numbered(0);
    let mut request = AttachRequest::new(target, LinkSpec { kind, name }, addresses);
    request.config = config;
    match link {
        LinkArg::Link(link) => request.link = link.clone(),
        LinkArg::Network(name) => {
            request.network.get_or_insert_with(|| name.clone());
        }
        LinkArg::Veth(target) => {
            request.link.kind = Some(LinkKind::Veth);
            request.peer = Some(VethPeerSpec::new(target.clone()));
        }
        LinkArg::Nic(kind, _) => request.link.kind = *kind,
    }
    request
}

fn parse_attach_link_options(
    found: &MappingFields<'_>,
    problems: &mut FileProblems,
) -> AttachLinkOptions {
    // Files have their own message for a bad number, and may give sysctls as a mapping.
    let options = ATTACH_OPTIONS.read_options(found, &["metric", "sysctl"], problems);
    let config = AttachLinkOptions {
        metric: found.parse_one_with("metric", problems, parse_u32),
        sysctls: parse_sysctls(found, problems),
        ..options.unwrap_or_default()
    };
    if config.vlan.is_some() && config.trunk.is_some() {
        let error = Error::usage("`vlan` and `trunk` exclude each other")
            .with_hint("a trunk can have an untagged VLAN: trunk: 10,20,native=5");
        found.report_error_at_key("trunk", problems, error);
    }
    config
}

/// Adds the options that are set to an attachment's other keys, and sorts all keys.
pub fn add_link_config_to_yaml(out: &mut MappingBuilder, config: &AttachLinkOptions) {
    out.add_options(config);
    out.sort_keys(EXPORT_KEY_ORDER);
}

/// Settings as a list of `KEY=VALUE`, or as a mapping.
fn parse_sysctls(found: &MappingFields<'_>, problems: &mut FileProblems) -> Vec<Sysctl> {
    let Some(YamlNode {
        value: YamlValue::Map(entries),
        ..
    }) = found.value_node("sysctl")
    else {
        return found.parse_list("sysctl", problems);
    };
    let path = found.key_path("sysctl");
    let read = entries.iter().filter_map(|entry| {
        let path = join_key_path(&path, &entry.key);
        parse_scalar(&entry.node, &path, problems, |text| {
            format!("{}={text}", entry.key).parse()
        })
    });
    read.collect()
}

fn parse_wait_as_bool_or_seconds(text: &str) -> Result<Option<u32>> {
    let hint = "write true, or a number of seconds from 1 to 86400";
    match parse_yaml_bool(text) {
        Some(waits) => Ok(waits.then_some(DEFAULT_WAIT_SECS)),
        None => parse_wait_seconds(text, MAX_WAIT_SECS, hint).map(Some),
    }
}

fn parse_traffic_shape(
    found: &MappingFields<'_>,
    key: &str,
    problems: &mut FileProblems,
) -> Option<TrafficShape> {
    let node = found.value_node(key)?;
    let path = found.key_path(key);
    let before = problems.count();
    let found = parse_mapping_with_known_keys(node, &path, &SHAPE_OPTIONS.list_keys(), problems)?;
    let shape = SHAPE_OPTIONS.read_options(&found, &[], problems)?;
    if problems.count() > before {
        return None;
    }
    problems.ok_or_add(node.spot, &path, shape.validated())
}

#[cfg(test)]
mod tests {
    use super::{MappingBuilder, add_link_config_to_yaml};
    use crate::topology::YamlOutputNode;
    use crate::{Topology, join_with_commas, option_samples};

    #[test]
    fn every_option_is_written_and_read_back() {
        for [needed, option, ..] in option_samples::sample_rows() {
            let args = option_samples::parse_attach_args(&format!("{needed} {option}"));
            let mut out = MappingBuilder::new();
            out.add_value("link", needed.split(' ').next().unwrap());
            out.add_value("address", join_with_commas(&args.addresses));
            add_link_config_to_yaml(&mut out, &args.options);
            let item = serde_json::to_string(&YamlOutputNode::from(out)).unwrap();
            let file = format!("version: 1\nattachments: {{web: {item}}}");
            let read = Topology::parse(&file).unwrap();
            assert_eq!(read.attachments[0].request.config, args.options, "{item}");
        }
    }
}
