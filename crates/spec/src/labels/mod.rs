//! Parses a container's labels.

mod compose;
mod definitions;

use std::collections::BTreeMap;

use strsim::osa_distance;

use crate::access::{AccessEntryGrammar, AccessList, MAX_SUGGESTION_BYTES};
use crate::{
    AccessLists, ParsedServiceLabel, PortMapping, ServiceName, escape_and_truncate,
    find_similar_name, join_with_commas,
};
use netpipe_base::{Error, Result};

pub use compose::{ComposeIdentity, compose_dns_alias, compose_project_and_service, is_one_off};
pub use definitions::*;

/// The start of the names under which [`strip_image_labels`] keeps an image's lists.
const IMAGE_LABEL_PREFIX: &str = "image:";

/// A container's parsed labels. The two parts fail separately, because a mistake in the access lists must never leave
/// the container open, while some mistakes in its services and ports are only warnings.
#[derive(Debug)]
pub struct ContainerLabels {
    pub lists: Result<AccessLists>,
    pub offer: Result<ServicesAndPorts>,
    /// Whether the labels are meant to make the container a backend, even if `offer` is an error.
    pub is_backend: bool,
}

impl ContainerLabels {
    pub fn parse(all: &BTreeMap<String, String>) -> Self {
        Self {
            lists: parse_access_lists(all),
            offer: parse_services_and_ports(all),
            is_backend: declares_service_backend(all),
        }
    }
}

/// The services that a container is a backend of, and the ports that it publishes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServicesAndPorts {
    pub services: Vec<ServiceName>,
    pub ports: Vec<PortMapping>,
}

impl ServicesAndPorts {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.ports.is_empty()
    }
}

/// The words that people write in place of `in` and `out`. Those of three letters or more also count with
/// one letter wrong.
const ACCESS_LABEL_MISSPELLINGS: [(&str, &str); 2] = [
    (
        IN_LABEL,
        "in i im ni ingress inbound incoming input allow from",
    ),
    (OUT_LABEL, "out o to egress outbound outgoing output"),
];

/// The label that a name is, or is a mistake for. Other labels may belong to the user's own tools, so they do
/// not fail a start.
pub fn guess_access_label_from_typo(name: &str) -> Option<&'static str> {
    const LABEL_NAMESPACE: &str = "netpipe";
    let lower: String = name.chars().take(64).collect::<String>().to_lowercase();
    let lower = lower.replace(LABEL_NAMESPACE, ".netpipe.");
    let words = lower.split(|c: char| !c.is_alphabetic());
    let mut words = words.filter(|word| !word.is_empty());
    // As in `io.netpipe.in` and `netpipe.access.in`, one other word may stand before each part.
    let mut start = words.by_ref().take(2);
    start.find(|word| osa_distance(word, LABEL_NAMESPACE) < 2)?;
    words.take(2).find_map(|word| {
        let is_near = |known: &str| osa_distance(word, known) <= usize::from(known.len() > 2);
        let is_doubled = matches!(word, "inn" | "iin" | "ins");
        let mut all = ACCESS_LABEL_MISSPELLINGS.into_iter();
        let found = all.find(|(_, known)| known.split(' ').any(is_near));
        found
            .map(|(label, _)| label)
            .or(is_doubled.then_some(IN_LABEL))
    })
}

/// The error for a label that starts like netpipe's own, and is none of them.
fn unknown_label_error(name: &str) -> Option<Error> {
    let start = name.get(.."netpipe.".len())?;
    let known = LabelDefinition::all()
        .map(|it| it.name)
        .filter(|name| is_netpipe_label(name));
    (start.eq_ignore_ascii_case("netpipe.") && LabelDefinition::find(name).is_none()).then(|| {
        let error = Error::usage(format!(
            "unknown netpipe label `{}`",
            escape_and_truncate(name)
        ));
        error.with_hint(match find_similar_name(name, known.clone()) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("the labels are {}", join_with_commas(known)),
        })
    })
}

/// Whether a label is for netpipe, even if it is mistyped.
pub fn is_netpipe_label(name: &str) -> bool {
    name.starts_with("netpipe.") || is_access_list_label(name)
}

/// Whether the effect of a label depends on whether the container's image has it too.
pub fn is_distrusted_from_image(name: &str) -> bool {
    LabelDefinition::find(name).map_or_else(
        || is_netpipe_label(name),
        |it| it.from_image != ImageLabelPolicy::Counts,
    )
}

/// Refuses an unknown label, and a switch that is neither true nor false. Other values fail when they are parsed.
pub fn check_known_name_and_bool_value(name: &str, value: &str) -> Result<()> {
    let is_switch =
        LabelDefinition::find(name).is_some_and(|it| it.grammar == LabelValueKind::Switch);
    if is_switch && !value.trim().is_empty() && parse_bool_label(value).is_none() {
        let why = format!(
            "label {name}: `{}` is not true or false",
            escape_and_truncate(value.trim())
        );
        return Err(Error::usage(why));
    }
    unknown_label_error(name).map_or(Ok(()), Err)
}

/// Keeps the labels that count at a plugin's entry point, and warns of netpipe's others. Only a mistake in an access
/// list or in a backend's labels stays, and so fails the start.
pub fn remove_unsupported_and_warn(
    all: &mut BTreeMap<String, String>,
    entry: AttachEntryPointKind,
    warn: &dyn Fn(&str),
) {
    let is_backend = declares_service_backend(all);
    let is_job = is_one_off(all);
    all.retain(|name, value| {
        let rule = LabelDefinition::find(name);
        let mistake = match rule.map(|it| it.grammar) {
            _ if is_access_list_label(name) => return true,
            Some(LabelValueKind::Services) => return is_backend,
            Some(LabelValueKind::Ports) if is_job => return false,
            Some(LabelValueKind::Ports) if !is_backend => parse_publish_label(value).err(),
            _ => check_known_name_and_bool_value(name, value).err(),
        };
        let why = mistake
            .map(|it| it.to_string())
            .or_else(|| rule?.no_effect_warning(&[entry]));
        why.inspect(|why| warn(why)).is_none() && rule.is_some()
    });
}

/// The value of a label that is true or false; none for other text.
pub fn parse_bool_label(text: &str) -> Option<bool> {
    text.trim().to_ascii_lowercase().parse().ok()
}

/// Whether a container's own labels ask for discovery.
pub fn requests_discovery_api_access(all: &BTreeMap<String, String>) -> bool {
    all.get(DISCOVERY_LABEL)
        .and_then(|text| parse_bool_label(text))
        == Some(true)
}

/// Whether discovery shows a label. The others tell of networks, ports and clients that an asker may not know.
pub fn is_label_shown_in_discovery(name: &str) -> bool {
    let grammar = LabelDefinition::find(name).map(|it| it.grammar);
    !matches!(
        grammar,
        Some(LabelValueKind::Links | LabelValueKind::Addresses | LabelValueKind::Ports)
    ) && !is_access_list_label(name)
}

/// Removes the labels that the container's image has too, because the builder of an image decides nothing on this
/// host. The user may have set the same list, so a valid one stays as a list that only narrows.
pub fn strip_image_labels(
    all: &mut BTreeMap<String, String>,
    is_images: impl Fn(&str, &str) -> bool,
) {
    let of_image = all.extract_if(.., |name, value| {
        is_images(name, value) && is_distrusted_from_image(name)
    });
    for (name, value) in Vec::from_iter(of_image) {
        let narrows = LabelDefinition::find(&name)
            .is_some_and(|it| it.from_image == ImageLabelPolicy::Narrows);
        if narrows
            && parse_access_lists(&[(name.clone(), value.clone())].into())
                .is_ok_and(|it| !it.is_empty())
        {
            all.insert(format!("{IMAGE_LABEL_PREFIX}{name}"), value);
        }
    }
}

pub fn is_marked_as_image_label(name: &str) -> bool {
    name.starts_with(IMAGE_LABEL_PREFIX)
}

/// Whether a label gives an access list, or was meant to.
pub fn is_access_list_label(name: &str) -> bool {
    guess_access_label_from_typo(name).is_some()
}

/// Whether these labels are meant to make their container a backend. The form `NAME:PORT` is not.
pub fn declares_service_backend(all: &BTreeMap<String, String>) -> bool {
    let is_name = |entry: &str| !entry.contains(':') && !entry.trim().is_empty();
    all.get(SERVICE_LABEL)
        .is_some_and(|value| value.split([',', '\n']).any(is_name))
}

/// Adds a label's ports to those that the engine publishes, which take precedence. A port on every host is
/// never left out, so a clash with it is refused later.
pub fn merge_published_ports(all: &mut Vec<PortMapping>, labelled: &[PortMapping]) {
    for port in labelled {
        let is_free = all
            .iter()
            .all(|other| other.conflicting_host_port(port).is_none());
        if is_free || port.fabric && !all.contains(port) {
            all.push(*port);
        }
    }
}

/// Puts the name of a label before an error about its value.
pub fn prefix_error_with_label(label: &str, error: Error) -> Error {
    error.with_prefix(&format!("label {label}"))
}

/// A mistyped label is an error, because it would leave the container open.
fn parse_access_lists(all: &BTreeMap<String, String>) -> Result<AccessLists> {
    for (name, value) in all
        .iter()
        .filter(|(name, _)| !is_marked_as_image_label(name))
    {
        if let Some(label) = guess_access_label_from_typo(name).filter(|label| *label != name) {
            return Err(mistyped_access_label_error(name, value, label));
        }
    }
    Ok(AccessLists {
        inbound: parse_access_list(all, IN_LABEL)?,
        outbound: parse_access_list(all, OUT_LABEL)?,
    })
}

fn parse_access_list<E: AccessEntryGrammar>(
    all: &BTreeMap<String, String>,
    label: &str,
) -> Result<Option<AccessList<E>>> {
    let own = all.get(label).map(|text| (text, false));
    let found = own.or_else(|| Some((all.get(&format!("{IMAGE_LABEL_PREFIX}{label}"))?, true)));
    let read = |(text, only_narrows): (&String, _)| {
        let list = AccessList::parse_lenient(text)
            .map_err(|error| prefix_error_with_label(label, error))?;
        Ok(AccessList {
            only_narrows,
            ..list
        })
    };
    found.map(read).transpose()
}

/// A container of `docker compose run` is no backend, and does not get the ports of its service.
fn parse_services_and_ports(all: &BTreeMap<String, String>) -> Result<ServicesAndPorts> {
    let label = all.get(SERVICE_LABEL).map(|text| text.parse()).transpose();
    let label = label.map_err(|error| prefix_error_with_label(SERVICE_LABEL, error))?;
    let ParsedServiceLabel { services, .. } = label.unwrap_or_default();
    if !services.is_empty() && is_one_off(all) {
        return Ok(ServicesAndPorts::default());
    }
    let ports = parse_publish_label(all.get(PUBLISH_LABEL).map_or("", String::as_str))?;
    Ok(ServicesAndPorts { services, ports })
}

fn parse_publish_label(text: &str) -> Result<Vec<PortMapping>> {
    let words = text.split(',').flat_map(str::split_whitespace);
    let ports: Result<Vec<PortMapping>> = words.map(str::parse).collect();
    let ports = ports.and_then(|all| PortMapping::validate_list(&all).map(|()| all));
    ports.map_err(|error| prefix_error_with_label(PUBLISH_LABEL, error))
}

fn mistyped_access_label_error(name: &str, value: &str, label: &str) -> Error {
    let corrected = parse_access_lists(&BTreeMap::from([(label.to_owned(), value.to_owned())]));
    let AccessLists { inbound, outbound } = corrected
        .and_then(AccessLists::reject_misleading)
        .unwrap_or_default();
    let list = inbound.map(|list| list.to_string());
    let list = list.or(outbound.map(|list| list.to_string()));
    let error = Error::usage(format!(
        "unknown netpipe label `{}`",
        escape_and_truncate(name)
    ));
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
    fn mistakes_are_told_from_other_labels() {
        let inbound = "netpipe.in|netpipe.inn|netpipe.In|NETPIPE_IN|netpipe-in|netpipein|netpipe.ingres|\
                       netpip.in|io.netpipe.in|netpipe.in.1|netpipe.access.in|netpipe.in: 80 from any";
        let outbound = "netpipe.out|netpipe.otu|netpipe.ou|netpipe.egress|netpipe/out| netpipe.out";
        let others = "netpipe|netpipe.attach|netpipe.address|netpipe.publish|netpipe.optional|netpipe.dns|\
                      netpipe.service|netpipe.id|netpipe.test|netpipe-test|in|traefik.ingress|in.netpipe";
        for (names, label) in [
            (inbound, Some(IN_LABEL)),
            (outbound, Some(OUT_LABEL)),
            (others, None),
        ] {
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

    fn labels_from_text(text: &str) -> BTreeMap<String, String> {
        let all = text.split('|').filter_map(|label| label.split_once('='));
        all.map(|(key, value)| (key.into(), value.into())).collect()
    }

    #[test]
    fn only_a_name_without_a_port_makes_a_backend() {
        for (value, is_backend) in [
            ("api", true),
            ("a:80, b", true),
            ("a:80", false),
            ("", false),
        ] {
            let all = labels_from_text(&format!("netpipe.service={value}"));
            assert_eq!(
                ContainerLabels::parse(&all).is_backend,
                is_backend,
                "{value}"
            );
        }
    }

    #[test]
    fn a_one_off_container_offers_nothing() {
        let text = "netpipe.service=api|netpipe.publish=fabric:443:8000, 53:53/udp|com.docker.compose.oneoff=";
        let offer = ContainerLabels::parse(&labels_from_text(&format!("{text}False")))
            .offer
            .unwrap();
        assert_eq!((offer.services.len(), offer.ports.len()), (1, 2));
        let one_off = ContainerLabels::parse(&labels_from_text(&format!("{text}True"))).offer;
        assert!(one_off.unwrap().is_empty());
    }

    #[test]
    fn a_job_has_the_names_of_its_service_unless_an_image_claims_that() {
        let text = "@project=shop|@service=app|@oneoff=True|netpipe.service=api";
        let mut all = labels_from_text(&text.replace('@', "com.docker.compose."));
        strip_image_labels(&mut all, |name, _| {
            [COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL].contains(&name)
        });
        assert_eq!(
            join_with_commas(ComposeIdentity::parse(&all, false).unwrap().job_of),
            "app, api"
        );
        assert_eq!(compose_dns_alias(&all), None);
        strip_image_labels(&mut all, |_, _| true);
        assert!(
            ComposeIdentity::parse(&all, false)
                .unwrap()
                .job_of
                .is_empty()
        );
    }

    #[test]
    fn a_plugin_keeps_the_mistakes_that_must_fail_the_start() {
        for (text, kept, warnings) in [
            ("netpipe.inn=none|traefik.enable=true", "netpipe.inn", 0),
            (
                "netpipe.publish=80|netpipe.service=api",
                "netpipe.publish, netpipe.service",
                0,
            ),
            (
                "netpipe.publish=80|netpipe.dsn=false|netpipe.attach=br0",
                "",
                3,
            ),
            (
                "netpipe.publish=80:80|netpipe.service=api:80",
                "netpipe.publish",
                0,
            ),
        ] {
            let mut all = labels_from_text(text);
            let count = std::cell::Cell::new(0);
            remove_unsupported_and_warn(&mut all, AttachEntryPointKind::Cni, &|_| {
                count.set(count.get() + 1);
            });
            assert_eq!(
                (join_with_commas(all.keys()).as_str(), count.get()),
                (kept, warnings)
            );
        }
    }

    #[test]
    fn the_engines_ports_take_precedence_over_plain_ones() {
        let ports = |text: &str| -> Vec<PortMapping> {
            text.split(' ').map(|one| one.parse().unwrap()).collect()
        };
        let mut all = ports("80:80 443:443");
        merge_published_ports(&mut all, &ports("80:81 82:82 fabric:443:8000"));
        assert_eq!(all, ports("80:80 443:443 82:82 fabric:443:8000"));
    }

    #[test]
    fn a_mistake_in_one_part_leaves_the_other() {
        let parsed =
            ContainerLabels::parse(&labels_from_text("netpipe.in=none|netpipe.service=a b"));
        assert!(parsed.lists.unwrap().inbound.is_some());
        assert!(parsed.offer.is_err() && parsed.is_backend);
        let parsed =
            ContainerLabels::parse(&labels_from_text("netpipe.inn=none|netpipe.publish=80:80"));
        assert!(parsed.lists.is_err());
        assert_eq!(parsed.offer.unwrap().ports.len(), 1);
    }
}
