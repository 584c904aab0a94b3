//! Reads the `netpipe.*` labels by which a container configures its own networking.
//!
//! Ignoring `netpipe.inn=none` would leave the container open, so a name that resembles an access
//! list label is an error. Most other mistakes are warnings. A container inherits its image's
//! labels, and `strip_image_labels` keeps those from controlling this host's networking.

mod compose;
mod definitions;

use std::collections::{BTreeMap, HashSet};

use strsim::osa_distance;

use crate::access::{AccessEntryGrammar, AccessList, MAX_SUGGESTION_BYTES};
use crate::{
    AccessLists, ParsedServiceLabel, PortIndex, PortMapping, ServiceName, escape_and_truncate,
    find_similar_name, join_with_commas,
};
use netpipe_base::{Error, Result};

pub use compose::{ComposeIdentity, compose_dns_alias, compose_project_and_service, is_one_off};
pub use definitions::*;

/// The prefix that [`strip_image_labels`] adds to the name of an access list label that may have
/// come from the image.
const IMAGE_LABEL_PREFIX: &str = "image:";

/// A container's parsed labels. The access lists and the services each have their own `Result`,
/// because their errors are handled differently. An invalid access list must never leave the
/// container unprotected, while some errors in the services and ports are only warnings.
#[derive(Debug)]
pub struct ContainerLabels {
    pub lists: Result<AccessLists>,
    pub service_exposure: Result<ServiceExposureLabels>,
}

impl ContainerLabels {
    pub fn parse(labels: &BTreeMap<String, String>) -> Self {
        Self {
            lists: parse_access_lists(labels),
            service_exposure: parse_service_exposure_labels(labels),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceExposureLabels {
    pub services: Vec<ServiceName>,
    pub ports: Vec<PortMapping>,
}

impl ServiceExposureLabels {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.ports.is_empty()
    }
}

/// Parses the `netpipe.in` and `netpipe.out` labels. A mistyped label name is an error, because
/// ignoring the label would leave the container open.
fn parse_access_lists(labels: &BTreeMap<String, String>) -> Result<AccessLists> {
    for (name, value) in labels {
        // A name such as `image:netpipe.in` is no typo: `strip_image_labels` has given it that
        // prefix.
        if !is_marked_as_image_label(name)
            && let Some(label) = guess_access_label_from_typo(name)
            && label != name
        {
            return Err(mistyped_access_label_error(name, value, label));
        }
    }

    Ok(AccessLists {
        inbound: parse_access_list(labels, IN_LABEL)?,
        outbound: parse_access_list(labels, OUT_LABEL)?,
    })
}

/// Parses an access list label as if it were a container's only label.
fn parse_single_access_label(name: &str, value: &str) -> Result<AccessLists> {
    parse_access_lists(&BTreeMap::from([(name.to_owned(), value.to_owned())]))
}

/// Parses the list in `label`. Without that label, parses the image's label of the same name, as a
/// list that may only narrow.
fn parse_access_list<E: AccessEntryGrammar>(
    labels: &BTreeMap<String, String>,
    label: &str,
) -> Result<Option<AccessList<E>>> {
    let image_label = format!("{IMAGE_LABEL_PREFIX}{label}");
    let Some(text) = labels.get(label).or_else(|| labels.get(&image_label)) else {
        return Ok(None);
    };

    let only_narrows = !labels.contains_key(label);
    let parsed = if only_narrows { AccessList::parse_lenient(text) } else { text.parse() };
    let list = parsed.map_err(|error| prefix_error_with_label(label, error))?;
    Ok(Some(AccessList { only_narrows, ..list }))
}

/// Parses the service and publish labels. If a one-off container (`docker compose run`) names
/// services, it neither becomes a backend nor gets its service's published ports.
fn parse_service_exposure_labels(
    labels: &BTreeMap<String, String>,
) -> Result<ServiceExposureLabels> {
    let ParsedServiceLabel { services, .. } = match labels.get(SERVICE_LABEL) {
        Some(text) => {
            text.parse().map_err(|error| prefix_error_with_label(SERVICE_LABEL, error))?
        }
        None => ParsedServiceLabel::default(),
    };
    if !services.is_empty() && is_one_off(labels) {
        return Ok(ServiceExposureLabels::default());
    }

    let ports = parse_publish_label(labels.get(PUBLISH_LABEL).map_or("", String::as_str))?;
    Ok(ServiceExposureLabels { services, ports })
}

/// Parses port mappings that are separated by commas or whitespace, such as `8080:80, 53:53/udp`,
/// and checks them against each other.
fn parse_publish_label(text: &str) -> Result<Vec<PortMapping>> {
    text.split(',')
        .flat_map(str::split_whitespace)
        .map(str::parse)
        .collect::<Result<Vec<PortMapping>>>()
        .and_then(|ports| PortMapping::validate_list(&ports).map(|()| ports))
        .map_err(|error| prefix_error_with_label(PUBLISH_LABEL, error))
}

/// Returns whether the labels are meant to make the container a service backend. A `NAME:PORT`
/// entry only announces a port, and does not count.
pub fn declares_service_backend(labels: &BTreeMap<String, String>) -> bool {
    let is_name = |entry: &str| !entry.contains(':') && !entry.trim().is_empty();
    labels.get(SERVICE_LABEL).is_some_and(|value| value.split([',', '\n']).any(is_name))
}

/// The words that users mistakenly write for the `in` and `out` labels. Words of three or more
/// letters also match with one typo.
const ACCESS_LABEL_MISSPELLINGS: [(&str, &str); 2] = [
    (IN_LABEL, "in i im ni ingress inbound incoming input allow from"),
    (OUT_LABEL, "out o to egress outbound outgoing output"),
];

/// Returns `netpipe.in` or `netpipe.out` if `name` is that label or a likely misspelling of it.
/// Other unknown labels may belong to the user's own tools, so they do not fail a container's
/// start.
pub fn guess_access_label_from_typo(name: &str) -> Option<&'static str> {
    const LABEL_NAMESPACE: &str = "netpipe";
    const MAX_EXAMINED_CHARS: usize = 64;
    // One extra word may come before `netpipe` and one before the direction, as in `io.netpipe.in`
    // and `netpipe.access.in`.
    const WORDS_TO_SEARCH: usize = 2;

    let name_start: String = name.chars().take(MAX_EXAMINED_CHARS).collect();
    // The added dots separate the words of a name such as `netpipein`.
    let separated = name_start.to_lowercase().replace(LABEL_NAMESPACE, ".netpipe.");
    let words: Vec<&str> =
        separated.split(|c: char| !c.is_alphabetic()).filter(|word| !word.is_empty()).collect();

    let namespace_index = words
        .iter()
        .take(WORDS_TO_SEARCH)
        .position(|word| osa_distance(word, LABEL_NAMESPACE) <= 1)?;
    words[namespace_index + 1..]
        .iter()
        .take(WORDS_TO_SEARCH)
        .find_map(|word| access_label_for_direction_word(word))
}

fn access_label_for_direction_word(word: &str) -> Option<&'static str> {
    let resembles = |spelling: &str| {
        let allowed_typos = if spelling.len() > 2 { 1 } else { 0 };
        osa_distance(word, spelling) <= allowed_typos
    };
    for (label, spellings) in ACCESS_LABEL_MISSPELLINGS {
        if spellings.split(' ').any(resembles) {
            return Some(label);
        }
    }

    // `ACCESS_LABEL_MISSPELLINGS` would allow a typo in a word of three letters. These words must
    // match exactly, so they are listed here instead.
    matches!(word, "inn" | "iin" | "ins").then_some(IN_LABEL)
}

fn unknown_label_error(name: &str) -> Option<Error> {
    let prefix = name.get(.."netpipe.".len())?;
    if !prefix.eq_ignore_ascii_case("netpipe.") || LabelDefinition::find(name).is_some() {
        return None;
    }

    let known_names = LabelDefinition::all()
        .map(|definition| definition.name)
        .filter(|name| is_netpipe_label(name));
    let hint = match find_similar_name(name, known_names.clone()) {
        Some(similar_name) => format!("did you mean `{similar_name}`?"),
        None => format!("the labels are {}", join_with_commas(known_names)),
    };

    let error = Error::usage(format!("unknown netpipe label `{}`", escape_and_truncate(name)));
    Some(error.with_hint(hint))
}

/// Returns whether a label is meant for netpipe, even if its name is mistyped.
pub fn is_netpipe_label(name: &str) -> bool {
    name.starts_with("netpipe.") || is_access_list_label(name)
}

/// Returns whether a label is ignored or restricted when the container's image has the same label.
pub fn is_label_distrusted_if_set_by_image(name: &str) -> bool {
    LabelDefinition::find(name).map_or_else(
        || is_netpipe_label(name),
        |definition| definition.image_policy != ImageLabelPolicy::Applies,
    )
}

/// Rejects an unknown `netpipe.` label, and a boolean label whose value is neither `true` nor
/// `false`. Other labels' values are checked when they are parsed.
pub fn check_known_name_and_bool_value(name: &str, value: &str) -> Result<()> {
    let is_boolean = LabelDefinition::find(name)
        .is_some_and(|definition| definition.value_kind == LabelValueKind::Switch);
    if is_boolean && !value.trim().is_empty() && parse_bool_label(value).is_none() {
        let message =
            format!("label {name}: `{}` is not true or false", escape_and_truncate(value.trim()));
        return Err(Error::usage(message));
    }

    unknown_label_error(name).map_or(Ok(()), Err)
}

/// Reduces `labels` to those that take effect when the container is attached through `entry_point`,
/// such as CNI.
///
/// A netpipe label that is invalid, or unsupported there, is removed with a warning. Labels that
/// netpipe does not read are removed silently. An invalid access list stays, and so does a service
/// backend's invalid service or publish label, so that the container's start fails.
pub fn remove_unsupported_labels_with_warning(
    labels: &mut BTreeMap<String, String>,
    entry_point: AttachEntryPointKind,
    warn: &dyn Fn(&str),
) {
    let context = LabelContext {
        entry_point,
        is_backend: declares_service_backend(labels),
        is_one_off: is_one_off(labels),
    };

    labels.retain(|name, value| match decide_keep_or_drop_label(name, value, &context) {
        LabelFate::Keep => true,
        LabelFate::Remove => false,
        LabelFate::RemoveWithWarning(warning) => {
            warn(&warning);
            false
        }
    });
}

struct LabelContext {
    entry_point: AttachEntryPointKind,
    is_backend: bool,
    is_one_off: bool,
}

enum LabelFate {
    Keep,
    Remove,
    RemoveWithWarning(String),
}

fn decide_keep_or_drop_label(name: &str, value: &str, context: &LabelContext) -> LabelFate {
    // An access list stays even if its name or value is wrong. Parsing it later fails the start,
    // whereas dropping it would leave the container open.
    if is_access_list_label(name) {
        return LabelFate::Keep;
    }

    let definition = LabelDefinition::find(name);
    let value_kind = definition.map(|definition| definition.value_kind);
    if value_kind == Some(LabelValueKind::Services) {
        // The service label of a container that is no backend has only `NAME:PORT` entries.
        return if context.is_backend { LabelFate::Keep } else { LabelFate::Remove };
    }

    let is_publish_label = value_kind == Some(LabelValueKind::Ports);
    // A container of `docker compose run` has its service's labels, but must not take that
    // service's host ports.
    if is_publish_label && context.is_one_off {
        return LabelFate::Remove;
    }

    // Invalid ports are just a warning for an ordinary container. A backend's ports are not parsed
    // here, so that the label stays and its error fails the start.
    let error = if is_publish_label && !context.is_backend {
        parse_publish_label(value).err()
    } else {
        check_known_name_and_bool_value(name, value).err()
    };
    if let Some(error) = error {
        return LabelFate::RemoveWithWarning(error.to_string());
    }

    let Some(definition) = definition else {
        return LabelFate::Remove;
    };
    match definition.warning_if_label_has_no_effect(&[context.entry_point]) {
        Some(warning) => LabelFate::RemoveWithWarning(warning),
        None => LabelFate::Keep,
    }
}

pub fn parse_bool_label(text: &str) -> Option<bool> {
    text.trim().to_ascii_lowercase().parse().ok()
}

pub fn requests_discovery_api_access(labels: &BTreeMap<String, String>) -> bool {
    labels.get(DISCOVERY_LABEL).and_then(|text| parse_bool_label(text)) == Some(true)
}

/// Returns whether the discovery API may show a label. netpipe's attach, address, publish and
/// access list labels are hidden, because the querying container may not be entitled to know them.
pub fn is_label_shown_in_discovery(name: &str) -> bool {
    let value_kind = LabelDefinition::find(name).map(|definition| definition.value_kind);
    !matches!(
        value_kind,
        Some(LabelValueKind::Links | LabelValueKind::Addresses | LabelValueKind::Ports)
    ) && !is_access_list_label(name)
}

/// Removes the labels that may come from the container's image and that `is_label_distrusted_if_set_by_image`
/// selects, because an image's author must not control networking on this host.
///
/// A valid access list is renamed with the prefix `image:` instead of being removed, because the
/// user may have set the same list. Such a list can only restrict the network's default list.
pub fn strip_image_labels(
    labels: &mut BTreeMap<String, String>,
    is_from_image: impl Fn(&str, &str) -> bool,
) {
    let image_labels = labels.extract_if(.., |name, value| {
        is_from_image(name, value) && is_label_distrusted_if_set_by_image(name)
    });

    for (name, value) in Vec::from_iter(image_labels) {
        let may_narrow = LabelDefinition::find(&name)
            .is_some_and(|definition| definition.image_policy == ImageLabelPolicy::Narrows);
        if !may_narrow {
            continue;
        }

        let is_valid_list =
            parse_single_access_label(&name, &value).is_ok_and(|lists| !lists.is_empty());
        if is_valid_list {
            labels.insert(format!("{IMAGE_LABEL_PREFIX}{name}"), value);
        }
    }
}

/// Returns whether [`strip_image_labels`] has renamed the label, because it may come from the
/// image.
pub fn is_marked_as_image_label(name: &str) -> bool {
    name.starts_with(IMAGE_LABEL_PREFIX)
}

/// Returns whether `name` is an access list label or a misspelling of such a label.
pub fn is_access_list_label(name: &str) -> bool {
    guess_access_label_from_typo(name).is_some()
}

/// Adds a label's ports to the ports that the engine publishes, skipping any that conflict with a
/// port already in `published`. A `fabric:` port is skipped only if it is an exact duplicate, so
/// that later validation reports any other conflict.
pub fn merge_published_ports(published: &mut Vec<PortMapping>, label_ports: &[PortMapping]) {
    let mut taken: PortIndex = published.iter().collect();
    let mut exact_ports: HashSet<PortMapping> = published.iter().copied().collect();
    for port in label_ports {
        let is_new_fabric_port = port.fabric && exact_ports.insert(*port);
        if is_new_fabric_port || !taken.conflicts_with(port) {
            taken.insert(*port, ());
            published.push(*port);
        }
    }
}

pub fn prefix_error_with_label(label: &str, error: Error) -> Error {
    error.with_prefix(&format!("label {label}"))
}

/// Builds the error for the label `name`, which is a misspelling of `label`. If `value` is a valid
/// list, a hint shows the whole corrected label.
fn mistyped_access_label_error(name: &str, value: &str, label: &str) -> Error {
    let AccessLists { inbound, outbound } =
        parse_single_access_label(label, value).unwrap_or_default();
    let list = inbound.map(|list| list.to_string());
    let list = list.or(outbound.map(|list| list.to_string()));

    let error = Error::usage(format!("unknown netpipe label `{}`", escape_and_truncate(name)));
    let error = error.with_hint(format!("did you mean `{label}`?"));
    match list.filter(|list| list.len() <= MAX_SUGGESTION_BYTES) {
        Some(list) => error.with_hint(format!("write `{label}={list}`")),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_access_labels_are_recognised_and_other_labels_are_not() {
        let inbound = "netpipe.in|netpipe.inn|netpipe.In|NETPIPE_IN|netpipe-in|netpipein|netpipe.ingres|\
                       netpip.in|io.netpipe.in|netpipe.in.1|netpipe.access.in|netpipe.in: 80 from any";
        let outbound = "netpipe.out|netpipe.otu|netpipe.ou|netpipe.egress|netpipe/out| netpipe.out";
        let others = "netpipe|netpipe.attach|netpipe.address|netpipe.publish|netpipe.optional|netpipe.dns|\
                      netpipe.service|netpipe.id|netpipe.test|netpipe-test|in|traefik.ingress|in.netpipe";

        for (names, label) in
            [(inbound, Some(IN_LABEL)), (outbound, Some(OUT_LABEL)), (others, None)]
        {
            for name in names.split('|') {
                assert_eq!(guess_access_label_from_typo(name), label, "{name}");
            }
        }
    }

    #[test]
    fn an_error_has_the_corrected_line() {
        for (name, value, hint) in [
            ("netpipe.inn", "80 from api", "`netpipe.in=80 from api`"),
            ("netpipe.egress", "", "`netpipe.out`"),
            ("netpipe.in", "api:80", "`80 from api`"),
        ] {
            let error = parse_access_lists(&[(name.into(), value.into())].into()).unwrap_err();
            assert!(error.to_string().contains(name), "{error}");
            assert!(error.hints().concat().contains(hint), "{:?}", error.hints());
        }
    }

    /// Parses `KEY=VALUE` labels that are separated by `|`.
    fn labels_from_text(text: &str) -> BTreeMap<String, String> {
        let pairs = text.split('|').filter_map(|label| label.split_once('='));
        pairs.map(|(key, value)| (key.into(), value.into())).collect()
    }

    #[test]
    fn only_a_name_without_a_port_makes_a_backend() {
        for (value, is_backend) in [("api", true), ("a:80, b", true), ("a:80", false), ("", false)]
        {
            let labels = labels_from_text(&format!("netpipe.service={value}"));
            assert_eq!(declares_service_backend(&labels), is_backend, "{value}");
        }
    }

    #[test]
    fn a_one_off_container_offers_nothing() {
        let text = "netpipe.service=api|netpipe.publish=fabric:443:8000, 53:53/udp|com.docker.compose.oneoff=";
        let regular = ContainerLabels::parse(&labels_from_text(&format!("{text}False")))
            .service_exposure
            .unwrap();
        assert_eq!((regular.services.len(), regular.ports.len()), (1, 2));

        let one_off =
            ContainerLabels::parse(&labels_from_text(&format!("{text}True"))).service_exposure;
        assert!(one_off.unwrap().is_empty());
    }

    #[test]
    fn a_one_off_container_keeps_its_service_names_unless_all_labels_come_from_the_image() {
        // `@` abbreviates the prefix of Compose's labels.
        let text = "@project=shop|@service=app|@oneoff=True|netpipe.service=api";
        let mut labels = labels_from_text(&text.replace('@', "com.docker.compose."));

        strip_image_labels(&mut labels, |name, _| {
            [COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL].contains(&name)
        });
        assert_eq!(join_with_commas(ComposeIdentity::parse(&labels).unwrap().job_of), "app, api");
        assert_eq!(compose_dns_alias(&labels), None);

        strip_image_labels(&mut labels, |_, _| true);
        assert!(ComposeIdentity::parse(&labels).unwrap().job_of.is_empty());
    }

    #[test]
    fn a_plugin_keeps_the_mistakes_that_must_fail_the_start() {
        for (text, kept, warnings) in [
            ("netpipe.inn=none|traefik.enable=true", "netpipe.inn", 0),
            ("netpipe.publish=80|netpipe.service=api", "netpipe.publish, netpipe.service", 0),
            ("netpipe.publish=80|netpipe.dsn=false|netpipe.attach=br0", "", 3),
            ("netpipe.publish=80:80|netpipe.service=api:80", "netpipe.publish", 0),
        ] {
            let mut labels = labels_from_text(text);
            let warning_count = std::cell::Cell::new(0);
            remove_unsupported_labels_with_warning(&mut labels, AttachEntryPointKind::Cni, &|_| {
                warning_count.set(warning_count.get() + 1);
            });

            assert_eq!(
                (join_with_commas(labels.keys()).as_str(), warning_count.get()),
                (kept, warnings)
            );
        }
    }

    #[test]
    fn the_engines_ports_take_precedence_over_plain_ones() {
        let ports = |text: &str| -> Vec<PortMapping> {
            text.split(' ').map(|mapping| mapping.parse().unwrap()).collect()
        };

        let mut published = ports("80:80 443:443");
        merge_published_ports(&mut published, &ports("80:81 82:82 fabric:443:8000"));
        assert_eq!(published, ports("80:80 443:443 82:82 fabric:443:8000"));
    }

    #[test]
    fn access_lists_and_services_fail_independently() {
        let parsed =
            ContainerLabels::parse(&labels_from_text("netpipe.in=none|netpipe.service=a b"));
        assert!(parsed.lists.unwrap().inbound.is_some());
        assert!(parsed.service_exposure.is_err());

        let parsed =
            ContainerLabels::parse(&labels_from_text("netpipe.inn=none|netpipe.publish=80:80"));
        assert!(parsed.lists.is_err());
        assert_eq!(parsed.service_exposure.unwrap().ports.len(), 1);
    }
}
