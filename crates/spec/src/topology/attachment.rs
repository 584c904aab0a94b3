//! The `attachments` section of a topology file. Nothing is looked up on the host yet, so for a
//! link such as `net:shop` the request has a placeholder. The section is a mapping or a list:
//!
//! ```yaml
//! attachments: { web: [{ link: br0, address: auto }] }
//! attachments: [{ target: web, link: br0, address: auto }]
//! ```

use std::sync::LazyLock;

use super::allowed_keys::{AllowedYamlKey, AllowedYamlKeys, ValueForm, replace_form};
use super::field_reader::{
    MappingFields, join_key_path, parse_mapping_with_known_keys, parse_one_or_many, parse_scalar,
    parse_u32, parse_wait_seconds, parse_yaml_bool,
};
use super::option_keys::CliOptionsAsYamlKeys;
use super::problem::{FilePosition, FileProblems};
use super::yaml_tree::{MAX_TEXT_BYTES, YamlMapEntry, YamlNode, YamlValue, too_much_text_error};
use super::yaml_writer::MappingBuilder;
use crate::link_config::{ADDRESSES_HELP, LINK_HELP};
use crate::{
    AddressSpec, AttachLinkOptions, AttachRequest, IfName, LinkArg, LinkKind, LinkSpec, Sysctl,
    Target, TargetArg, TrafficShape, VethPeerSpec,
};
use netpipe_base::{Error, Result};

const SECTION_KEY: &str = "attachments";

const DEFAULT_WAIT_SECS: u32 = 60;

/// The maximum value of `wait`: one day.
const MAX_WAIT_SECS: u32 = 86_400;

static ATTACH_OPTIONS: LazyLock<CliOptionsAsYamlKeys<AttachLinkOptions>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);
static SHAPE_OPTIONS: LazyLock<CliOptionsAsYamlKeys<TrafficShape>> =
    LazyLock::new(CliOptionsAsYamlKeys::new);

static SHAPE_KEYS: AllowedYamlKeys = AllowedYamlKeys::new(|| SHAPE_OPTIONS.list_keys());

pub(super) static ATTACHMENT_KEYS: AllowedYamlKeys = AllowedYamlKeys::new(|| {
    let mut keys = vec![
        AllowedYamlKey::required("link", ValueForm::Name, LINK_HELP),
        AllowedYamlKey::optional(
            "address/addresses",
            ValueForm::Text.one_or_list(),
            ADDRESSES_HELP,
        ),
    ];

    keys.extend(ATTACH_OPTIONS.list_keys());
    let sysctls = ValueForm::Text.one_or_list().or(ValueForm::Name.by_name());
    replace_form(&mut keys, "sysctl", sysctls);

    let shape = || ValueForm::Mapping("shape", &SHAPE_KEYS);
    keys.extend([
        AllowedYamlKey::optional(
            "wait",
            ValueForm::FlagOrText,
            "Wait until the container is running, for at most this many seconds; true is 60",
        ),
        AllowedYamlKey::optional(
            "shape",
            shape(),
            "Slow down or disturb the link's traffic, with the options of `netpipe shape`",
        ),
        AllowedYamlKey::optional(
            "peer-shape",
            shape(),
            "Slow down or disturb the traffic of the other container's end of a veth pair",
        ),
        AllowedYamlKey::optional(
            "target",
            ValueForm::Name,
            "The container or namespace, if `attachments` is a list",
        ),
    ]);
    keys
});

#[derive(Debug, Clone)]
pub struct AttachmentItem {
    pub position: FilePosition,
    /// The attachment's key path for messages, such as `attachments.web[0]`.
    pub path: String,
    pub link: LinkArg,
    /// The attach request. Its `link` is a placeholder unless this item's `link` is a plain link
    /// name, because other forms must be resolved on the host.
    pub request: AttachRequest,
    /// Whether the target is the bare word `host`. The request then names a container called
    /// `host`, until the word is resolved on the host.
    pub is_host_word: bool,
    /// How many seconds to wait for the container to appear. `None` means not to wait.
    pub wait: Option<u32>,
}

pub(super) fn parse_attachments(
    node: Option<&YamlNode>,
    problems: &mut FileProblems,
) -> Vec<AttachmentItem> {
    let Some(section) = node else {
        return Vec::new();
    };

    match &section.value {
        YamlValue::Empty => Vec::new(),
        YamlValue::List(_) => {
            // In the list form, no key above an item names its target.
            let parent_target = None;
            parse_one_or_many(section, SECTION_KEY, |item, path| {
                parse_attachment(item, path, parent_target, problems)
            })
        }
        YamlValue::Map(entries)
            if sum_target_name_bytes_over_attachments(entries) > MAX_TEXT_BYTES =>
        {
            let error = too_much_text_error()
                .replace_hints("split it into several; each attachment counts its target again");
            problems.add(section.position, SECTION_KEY, error);
            Vec::new()
        }
        YamlValue::Map(entries) => {
            entries.iter().flat_map(|entry| parse_attachments_of_target(entry, problems)).collect()
        }
        YamlValue::Text(_) => {
            let error = Error::usage("expected attachments, found a string")
                .with_hint("write targets as keys, and below each its attachments: web: - link: …");
            problems.add(section.position, SECTION_KEY, error);
            Vec::new()
        }
    }
}

/// Returns the length of the targets' names, of which each attachment gets a copy.
fn sum_target_name_bytes_over_attachments(entries: &[YamlMapEntry]) -> usize {
    let count_bytes = |entry: &YamlMapEntry| match &entry.node.value {
        YamlValue::List(items) => entry.key.len().saturating_mul(items.len()),
        _ => entry.key.len(),
    };
    entries.iter().map(count_bytes).fold(0, usize::saturating_add)
}

/// Parses an entry of the mapping form. Its key is a target, and its value is one attachment or a
/// list of them.
fn parse_attachments_of_target(
    entry: &YamlMapEntry,
    problems: &mut FileProblems,
) -> Vec<AttachmentItem> {
    let path = join_key_path(SECTION_KEY, &entry.key);
    let Some(target) =
        problems.ok_or_record_problem(entry.position, SECTION_KEY, entry.key.parse::<TargetArg>())
    else {
        return Vec::new();
    };

    if !matches!(entry.node.value, YamlValue::List(_) | YamlValue::Map(_)) {
        let error =
            Error::usage(format!("expected a list, found {}", entry.node.type_description()))
                .with_hint("list the target's attachments, each with its keys: - link: …");
        problems.add(entry.node.position, &path, error);
        return Vec::new();
    }

    parse_one_or_many(&entry.node, &path, |item, item_path| {
        parse_attachment(item, item_path, Some(&target), problems)
    })
}

/// Parses and validates one attachment. `parent_target` is the mapping key above the attachment, or
/// `None` in the list form. Returns `None` after adding a problem if the attachment is invalid.
fn parse_attachment(
    node: &YamlNode,
    path: &str,
    parent_target: Option<&TargetArg>,
    problems: &mut FileProblems,
) -> Option<AttachmentItem> {
    let fields = parse_mapping_with_known_keys(node, path, &ATTACHMENT_KEYS, problems)?;
    let initial_problem_count = problems.count();

    // Parse every key before giving up, so that all problems are reported at once.
    let target = parse_target(&fields, parent_target, problems);
    let link: Option<LinkArg> = fields.parse_one("link", problems);
    fields.require_key("link", "specify the link: link: br0", problems);

    let addresses = parse_addresses(&fields, link.as_ref(), problems);

    let config = parse_attach_link_options(&fields, problems);
    let shape = parse_traffic_shape(&fields, "shape", problems);
    let peer_shape = parse_traffic_shape(&fields, "peer-shape", problems);
    let wait = fields.parse_one_with("wait", problems, parse_wait_as_bool_or_seconds).flatten();

    let target = target?;
    let link = link?;
    let is_host_word = target == TargetArg::HostWord;
    let mut request = build_attach_request(
        target.into_target_with_host_as_container_name(),
        &link,
        addresses,
        config,
    );

    request.shape = shape;
    match &mut request.peer {
        Some(peer) => peer.shape = peer_shape,
        None => reject_veth_peer_yaml_keys(&fields, problems),
    }

    // A key that failed to parse has left a default in its place. Validating such a request could
    // report mistakes that the file does not have.
    let has_new_problems = problems.count() > initial_problem_count;
    if has_new_problems {
        return None;
    }
    let request = problems.ok_or_record_problem(
        fields.position,
        &fields.path,
        validate_request(request, &link),
    )?;

    Some(AttachmentItem {
        position: fields.position,
        path: fields.path,
        link,
        request,
        is_host_word,
        wait,
    })
}

/// Validates the request as far as is possible without looking at the host.
fn validate_request(mut request: AttachRequest, link: &LinkArg) -> Result<AttachRequest> {
    if !matches!(link, LinkArg::Network(_)) {
        return request.validated();
    }

    // Validate a `net:NAME` link as if it had a default route, which `metric` needs. A network with
    // a tenant or NAT provides that route, but the file alone does not show whether the network is
    // of that kind.
    let requested_default_route = request.default_route;
    request.default_route = true;
    let mut validated = request.validated()?;
    validated.default_route = requested_default_route;
    Ok(validated)
}

/// Parses the `address` key. The key is required, except that `net:NAME` defaults to `auto`.
fn parse_addresses(
    fields: &MappingFields<'_>,
    link: Option<&LinkArg>,
    problems: &mut FileProblems,
) -> Vec<AddressSpec> {
    let mut addresses: Vec<AddressSpec> = fields.parse_comma_list("address", problems);
    if fields.value_node("address").is_none() {
        let hint = "specify one, a list, `auto`, or `none` for a bare link";
        match link {
            Some(LinkArg::Network(_)) => addresses.push(AddressSpec::Auto),
            _ => fields.report_missing_key("address", hint, problems),
        }
    }
    addresses
}

fn reject_veth_peer_yaml_keys(fields: &MappingFields<'_>, problems: &mut FileProblems) {
    let mut peer_keys = ["peer-ifname", "peer-address", "peer-mac", "peer-shape"].into_iter();
    if let Some(key) = peer_keys.find(|key| fields.value_node(key).is_some()) {
        let error = Error::usage(format!("`{key}` needs the link `veth:TARGET`"))
            .with_hint("specify the other target as the link: link: veth:TARGET");
        fields.report_error_at_key("link", problems, error);
    }
}

/// Returns an attachment's target: either the mapping key above the attachment, or its `target`
/// key, but not both.
fn parse_target(
    fields: &MappingFields<'_>,
    parent_target: Option<&TargetArg>,
    problems: &mut FileProblems,
) -> Option<TargetArg> {
    let explicit_target: Option<TargetArg> = fields.parse_one("target", problems);
    match (parent_target, explicit_target) {
        (Some(_), Some(_)) => {
            let error = Error::usage("the target is named twice")
                .with_hint("it is the key above: omit `target`");
            fields.report_error_at_key("target", problems, error);
            None
        }
        (None, None) => {
            fields.report_missing_key("target", "specify one: target: web", problems);
            None
        }
        (parent_target, explicit_target) => parent_target.cloned().or(explicit_target),
    }
}

/// Builds the request, filling in as much of the link as can be known without looking at the host.
fn build_attach_request(
    target: Target,
    link: &LinkArg,
    addresses: Vec<AddressSpec>,
    config: AttachLinkOptions,
) -> AttachRequest {
    let placeholder_link = LinkSpec { kind: None, name: IfName::eth_numbered(0) };
    let mut request = AttachRequest::new(target, placeholder_link, addresses);
    request.config = config;
    request.config.move_default_routes_to_gateways(&request.addresses);

    // A plain name such as `br0` is the link itself. The other forms keep the placeholder's name,
    // and record what they do reveal: the network, the peer, or the kind of link.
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
    fields: &MappingFields<'_>,
    problems: &mut FileProblems,
) -> AttachLinkOptions {
    // `metric` and `sysctl` are parsed separately: files have their own message for an invalid
    // number, and may give sysctls as a mapping.
    let skipped_keys = ["metric", "sysctl"];
    let options = ATTACH_OPTIONS.read_options(fields, &skipped_keys, problems);
    let config = AttachLinkOptions {
        metric: fields.parse_one_with("metric", problems, parse_u32),
        sysctls: parse_sysctls(fields, problems),
        ..options.unwrap_or_default()
    };

    if config.vlan.is_some() && config.trunk.is_some() {
        let error = Error::usage("`vlan` and `trunk` cannot be used together")
            .with_hint("a trunk can have an untagged VLAN: trunk: 10,20,native=5");
        fields.report_error_at_key("trunk", problems, error);
    }
    config
}

/// Parses the `sysctl` key, which is either a list of `KEY=VALUE` strings or a mapping.
fn parse_sysctls(fields: &MappingFields<'_>, problems: &mut FileProblems) -> Vec<Sysctl> {
    let Some(YamlValue::Map(entries)) = fields.value_node("sysctl").map(|node| &node.value) else {
        return fields.parse_list("sysctl", problems);
    };

    let path = fields.key_path("sysctl");
    entries
        .iter()
        .filter_map(|entry| {
            let entry_path = join_key_path(&path, &entry.key);
            parse_scalar(&entry.node, &entry_path, problems, |text| {
                format!("{}={text}", entry.key).parse()
            })
        })
        .collect()
}

/// Parses the value of `wait` into seconds. `true` means the default time, and `false` gives
/// `None`.
fn parse_wait_as_bool_or_seconds(text: &str) -> Result<Option<u32>> {
    let hint = "write true, or a number of seconds from 1 to 86400";
    match parse_yaml_bool(text) {
        Some(should_wait) => Ok(should_wait.then_some(DEFAULT_WAIT_SECS)),
        None => parse_wait_seconds(text, MAX_WAIT_SECS, hint).map(Some),
    }
}

/// Parses the mapping under `key`, which is `shape` or `peer-shape`. Returns `None` if the key is
/// absent, or after adding a problem.
fn parse_traffic_shape(
    fields: &MappingFields<'_>,
    key: &str,
    problems: &mut FileProblems,
) -> Option<TrafficShape> {
    let node = fields.value_node(key)?;
    let path = fields.key_path(key);
    let initial_problem_count = problems.count();
    let shape_fields = parse_mapping_with_known_keys(node, &path, &SHAPE_KEYS, problems)?;
    let skipped_keys = [];
    let shape = SHAPE_OPTIONS.read_options(&shape_fields, &skipped_keys, problems)?;

    if problems.count() > initial_problem_count {
        return None;
    }
    problems.ok_or_record_problem(node.position, &path, shape.validated())
}

/// The order in which `export` writes an attachment's keys. Unlisted keys come last.
const EXPORT_KEY_ORDER: &str = "link ifname address reserved dhcp-client-id dhcp-hostname dhcp-timeout vlan
    trunk svlan vlan-filtering mode source-mac host-shim pkey host-ifname mac mtu gateway
    default-route metric route sysctl publish alias service in out no-register network same-subnet no-announce
    no-firewall peer-ifname peer-address peer-mac peer-shape take-default-route shape";

/// Adds the options that are set to an attachment's YAML mapping, and sorts the keys into export
/// order.
pub fn add_link_config_to_yaml(out: &mut MappingBuilder, config: &AttachLinkOptions) {
    out.add_options(config);
    out.sort_keys(EXPORT_KEY_ORDER);
}

#[cfg(test)]
mod tests {
    use super::{MappingBuilder, add_link_config_to_yaml};
    use crate::topology::YamlOutputNode;
    use crate::{Topology, join_with_commas, option_samples};

    #[test]
    fn every_option_is_written_and_read_back() {
        for [required_args, option, ..] in option_samples::sample_rows() {
            let args = option_samples::parse_attach_args(&format!("{required_args} {option}"));
            let mut out = MappingBuilder::new();
            out.add_value("link", required_args.split(' ').next().unwrap());
            out.add_value("address", join_with_commas(&args.addresses));
            add_link_config_to_yaml(&mut out, &args.options);

            let item = serde_json::to_string(&YamlOutputNode::from(out)).unwrap();
            let file = format!("version: 1\nattachments: {{web: {item}}}");
            let topology = Topology::parse(&file).unwrap();
            assert_eq!(topology.attachments[0].request.config, args.options, "{item}");
        }
    }
}
