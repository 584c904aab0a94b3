//! Parses a container's labels.

mod compose;
mod table;

use std::collections::BTreeMap;

use strsim::osa_distance;

use crate::access::{Entry, LONGEST_HINT, List};
use crate::{Lists, Publish, ServiceLabel, ServiceName, listed, near_miss, shown};
use netpipe_base::{Error, Result};

pub use compose::{ComposeRole, compose_alias, compose_names, is_one_off};
pub use table::*;

/// The start of the names under which [`set_aside`] keeps an image's lists.
const OF_IMAGE: &str = "image:";

/// A container's parsed labels. The two parts fail separately, because a mistake in the access lists must never leave
/// the container open, while some mistakes in its services and ports are only warnings.
#[derive(Debug)]
pub struct ContainerLabels {
    pub lists: Result<Lists>,
    pub offer: Result<ServicesAndPorts>,
    /// Whether the labels are meant to make the container a backend, even if `offer` is an error.
    pub is_backend: bool,
}

impl ContainerLabels {
    pub fn parse(all: &BTreeMap<String, String>) -> Self {
        Self {
            lists: lists(all),
            offer: offer(all),
            is_backend: is_backend(all),
        }
    }
}

/// The services that a container is a backend of, and the ports that it publishes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServicesAndPorts {
    pub services: Vec<ServiceName>,
    pub ports: Vec<Publish>,
}

impl ServicesAndPorts {
    pub fn is_empty(&self) -> bool {
        self.services.is_empty() && self.ports.is_empty()
    }
}

/// The words that people write in place of `in` and `out`. Those of three letters or more also count with
/// one letter wrong.
const MISTAKES: [(&str, &str); 2] = [
    (IN, "in i im ni ingress inbound incoming input allow from"),
    (OUT, "out o to egress outbound outgoing output"),
];

/// The label that a name is, or is a mistake for. Other labels may belong to the user's own tools, so they do
/// not fail a start.
pub fn meant(name: &str) -> Option<&'static str> {
    const OWN: &str = "netpipe";
    let lower: String = name.chars().take(64).collect::<String>().to_lowercase();
    let lower = lower.replace(OWN, ".netpipe.");
    let words = lower.split(|c: char| !c.is_alphabetic());
    let mut words = words.filter(|word| !word.is_empty());
    // As in `io.netpipe.in` and `netpipe.access.in`, one other word may stand before each part.
    let mut start = words.by_ref().take(2);
    start.find(|word| osa_distance(word, OWN) < 2)?;
    words.take(2).find_map(|word| {
        let is_near = |known: &str| osa_distance(word, known) <= usize::from(known.len() > 2);
        let is_doubled = matches!(word, "inn" | "iin" | "ins");
        let mut all = MISTAKES.into_iter();
        let found = all.find(|(_, known)| known.split(' ').any(is_near));
        found.map(|(label, _)| label).or(is_doubled.then_some(IN))
    })
}

/// The error for a label that starts like netpipe's own, and is none of them.
fn unknown(name: &str) -> Option<Error> {
    let start = name.get(.."netpipe.".len())?;
    let known = LabelRule::all()
        .map(|it| it.name)
        .filter(|name| is_netpipes(name));
    (start.eq_ignore_ascii_case("netpipe.") && LabelRule::find(name).is_none()).then(|| {
        let error = Error::usage(format!("unknown netpipe label `{}`", shown(name)));
        error.hint(match near_miss(name, known.clone()) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("the labels are {}", listed(known)),
        })
    })
}

/// Whether a label is for netpipe, even if it is mistyped.
pub fn is_netpipes(name: &str) -> bool {
    name.starts_with("netpipe.") || is_list(name)
}

/// Whether the effect of a label depends on whether the container's image has it too.
pub fn depends_on_image(name: &str) -> bool {
    LabelRule::find(name).map_or_else(
        || is_netpipes(name),
        |it| it.from_image != FromImage::Counts,
    )
}

/// Refuses an unknown label, and a switch that is neither true nor false. Other values fail when they are parsed.
pub fn check_label(name: &str, value: &str) -> Result<()> {
    let is_switch = LabelRule::find(name).is_some_and(|it| it.grammar == Grammar::Switch);
    if is_switch && !value.trim().is_empty() && switch(value).is_none() {
        let why = format!(
            "label {name}: `{}` is not true or false",
            shown(value.trim())
        );
        return Err(Error::usage(why));
    }
    unknown(name).map_or(Ok(()), Err)
}

/// Keeps the labels that count at a plugin's entry point, and warns of netpipe's others. Only a mistake in an access
/// list or in a backend's labels stays, and so fails the start.
pub fn keep_supported(all: &mut BTreeMap<String, String>, entry: EntryPoint, warn: &dyn Fn(&str)) {
    let (is_backend, is_job) = (is_backend(all), is_one_off(all));
    all.retain(|name, value| {
        let rule = LabelRule::find(name);
        let mistake = match rule.map(|it| it.grammar) {
            _ if is_list(name) => return true,
            Some(Grammar::Services) => return is_backend,
            Some(Grammar::Ports) if is_job => return false,
            Some(Grammar::Ports) if !is_backend => parse_ports(value).err(),
            _ => check_label(name, value).err(),
        };
        let why = mistake
            .map(|it| it.to_string())
            .or_else(|| rule?.explain_ignored(&[entry]));
        why.inspect(|why| warn(why)).is_none() && rule.is_some()
    });
}

/// The value of a label that is true or false; none for other text.
pub fn switch(text: &str) -> Option<bool> {
    text.trim().to_ascii_lowercase().parse().ok()
}

/// Whether a container's own labels ask for discovery.
pub fn asks_for_discovery(all: &BTreeMap<String, String>) -> bool {
    all.get(DISCOVERY).and_then(|text| switch(text)) == Some(true)
}

/// Whether discovery shows a label. The others tell of networks, ports and clients that an asker may not know.
pub fn is_shown(name: &str) -> bool {
    let grammar = LabelRule::find(name).map(|it| it.grammar);
    !matches!(
        grammar,
        Some(Grammar::Links | Grammar::Addresses | Grammar::Ports)
    ) && !is_list(name)
}

/// Removes the labels that the container's image has too, because the builder of an image decides nothing on this
/// host. The user may have set the same list, so a valid one stays as a list that only narrows.
pub fn set_aside(all: &mut BTreeMap<String, String>, is_images: impl Fn(&str, &str) -> bool) {
    let of_image = all.extract_if(.., |name, value| {
        is_images(name, value) && depends_on_image(name)
    });
    for (name, value) in Vec::from_iter(of_image) {
        let narrows = LabelRule::find(&name).is_some_and(|it| it.from_image == FromImage::Narrows);
        if narrows && lists(&[(name.clone(), value.clone())].into()).is_ok_and(|it| !it.is_empty())
        {
            all.insert(format!("{OF_IMAGE}{name}"), value);
        }
    }
}

pub fn is_set_aside(name: &str) -> bool {
    name.starts_with(OF_IMAGE)
}

/// Whether a label gives an access list, or was meant to.
pub fn is_list(name: &str) -> bool {
    meant(name).is_some()
}

/// Whether these labels are meant to make their container a backend. The form `NAME:PORT` is not.
pub fn is_backend(all: &BTreeMap<String, String>) -> bool {
    let is_name = |entry: &str| !entry.contains(':') && !entry.trim().is_empty();
    all.get(SERVICE)
        .is_some_and(|value| value.split([',', '\n']).any(is_name))
}

/// Adds a label's ports to those that the engine publishes, which take precedence. A port on every host is
/// never left out, so a clash with it is refused later.
pub fn add_ports(all: &mut Vec<Publish>, labelled: &[Publish]) {
    for port in labelled {
        let is_free = all.iter().all(|other| other.clash(port).is_none());
        if is_free || port.fabric && !all.contains(port) {
            all.push(*port);
        }
    }
}

/// Puts the name of a label before an error about its value.
pub fn in_label(label: &str, error: Error) -> Error {
    error.while_doing(&format!("label {label}"))
}

/// A mistyped label is an error, because it would leave the container open.
fn lists(all: &BTreeMap<String, String>) -> Result<Lists> {
    for (name, value) in all.iter().filter(|(name, _)| !is_set_aside(name)) {
        if let Some(label) = meant(name).filter(|label| *label != name) {
            return Err(mistyped(name, value, label));
        }
    }
    Ok(Lists {
        inbound: list(all, IN)?,
        outbound: list(all, OUT)?,
    })
}

fn list<E: Entry>(all: &BTreeMap<String, String>, label: &str) -> Result<Option<List<E>>> {
    let own = all.get(label).map(|text| (text, false));
    let found = own.or_else(|| Some((all.get(&format!("{OF_IMAGE}{label}"))?, true)));
    let read = |(text, only_narrows): (&String, _)| {
        let list = List::in_use(text).map_err(|error| in_label(label, error))?;
        Ok(List {
            only_narrows,
            ..list
        })
    };
    found.map(read).transpose()
}

/// A container of `docker compose run` is no backend, and does not get the ports of its service.
fn offer(all: &BTreeMap<String, String>) -> Result<ServicesAndPorts> {
    let label = all.get(SERVICE).map(|text| text.parse()).transpose();
    let label = label.map_err(|error| in_label(SERVICE, error))?;
    let ServiceLabel { services, .. } = label.unwrap_or_default();
    if !services.is_empty() && is_one_off(all) {
        return Ok(ServicesAndPorts::default());
    }
    let ports = parse_ports(all.get(PUBLISH).map_or("", String::as_str))?;
    Ok(ServicesAndPorts { services, ports })
}

fn parse_ports(text: &str) -> Result<Vec<Publish>> {
    let words = text.split(',').flat_map(str::split_whitespace);
    let ports: Result<Vec<Publish>> = words.map(str::parse).collect();
    let ports = ports.and_then(|all| Publish::check_all(&all).map(|()| all));
    ports.map_err(|error| in_label(PUBLISH, error))
}

fn mistyped(name: &str, value: &str, label: &str) -> Error {
    let corrected = lists(&BTreeMap::from([(label.to_owned(), value.to_owned())]));
    let Lists { inbound, outbound } = corrected.and_then(Lists::if_meant).unwrap_or_default();
    let list = inbound.map(|list| list.to_string());
    let list = list.or(outbound.map(|list| list.to_string()));
    let error = Error::usage(format!("unknown netpipe label `{}`", shown(name)));
    let error = error.hint(format!("did you mean `{label}`?"));
    match list.filter(|list| list.len() <= LONGEST_HINT) {
        Some(list) => error.hint(format!("write `{label}={list}`")),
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
        for (names, label) in [(inbound, Some(IN)), (outbound, Some(OUT)), (others, None)] {
            for name in names.split('|') {
                assert_eq!(meant(name), label, "{name}");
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
            let error = lists(&[(name.into(), value.into())].into()).unwrap_err();
            assert!(error.to_string().contains(name), "{error}");
            assert!(error.hints().concat().contains(hint), "{:?}", error.hints());
        }
    }

    fn labels(text: &str) -> BTreeMap<String, String> {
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
            let all = labels(&format!("netpipe.service={value}"));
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
        let offer = ContainerLabels::parse(&labels(&format!("{text}False")))
            .offer
            .unwrap();
        assert_eq!((offer.services.len(), offer.ports.len()), (1, 2));
        let one_off = ContainerLabels::parse(&labels(&format!("{text}True"))).offer;
        assert!(one_off.unwrap().is_empty());
    }

    #[test]
    fn a_job_has_the_names_of_its_service_unless_an_image_claims_that() {
        let text = "@project=shop|@service=app|@oneoff=True|netpipe.service=api";
        let mut all = labels(&text.replace('@', "com.docker.compose."));
        set_aside(&mut all, |name, _| {
            [COMPOSE_PROJECT, COMPOSE_SERVICE].contains(&name)
        });
        assert_eq!(
            listed(ComposeRole::parse(&all, false).unwrap().job_of),
            "app, api"
        );
        assert_eq!(compose_alias(&all), None);
        set_aside(&mut all, |_, _| true);
        assert!(ComposeRole::parse(&all, false).unwrap().job_of.is_empty());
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
            let (mut all, count) = (labels(text), std::cell::Cell::new(0));
            keep_supported(&mut all, EntryPoint::Cni, &|_| count.set(count.get() + 1));
            assert_eq!((listed(all.keys()).as_str(), count.get()), (kept, warnings));
        }
    }

    #[test]
    fn the_engines_ports_take_precedence_over_plain_ones() {
        let ports = |text: &str| -> Vec<Publish> {
            text.split(' ').map(|one| one.parse().unwrap()).collect()
        };
        let mut all = ports("80:80 443:443");
        add_ports(&mut all, &ports("80:81 82:82 fabric:443:8000"));
        assert_eq!(all, ports("80:80 443:443 82:82 fabric:443:8000"));
    }

    #[test]
    fn a_mistake_in_one_part_leaves_the_other() {
        let parsed = ContainerLabels::parse(&labels("netpipe.in=none|netpipe.service=a b"));
        assert!(parsed.lists.unwrap().inbound.is_some());
        assert!(parsed.offer.is_err() && parsed.is_backend);
        let parsed = ContainerLabels::parse(&labels("netpipe.inn=none|netpipe.publish=80:80"));
        assert!(parsed.lists.is_err());
        assert_eq!(parsed.offer.unwrap().ports.len(), 1);
    }
}
