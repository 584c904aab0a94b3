//! Guesses the list that a mistyped one stands for. A guess is only shown as a hint, and never takes effect.
//! People paste hints, so there is no guess that could allow more than the words were meant to.

use super::outbound::split_host_and_ports;
use super::{PortRange, format_subnet, parse_subnet_lenient};

/// The keyword that a word is a mistake for. Such a word is not taken as a container's name.
pub(super) fn keyword_for_synonym_or_typo(word: &str) -> Option<&'static str> {
    match word {
        "*" | "all" | "anywhere" | "anyone" | "everyone" | "everything" => Some("any"),
        "localhost" => Some("host"),
        "nobody" | "nothing" | "deny" => Some("none"),
        _ if word.len() < 10 && strsim::osa_distance(word, "internet") == 1 => Some("internet"),
        _ => None,
    }
}

/// Corrects a keyword, a subnet's host bits, and `tcp/80`. Other words stay.
fn correct_keyword_subnet_or_port(written: &str) -> String {
    let written = written.trim_matches(['"', '\'']);
    let lower = written.to_ascii_lowercase();
    if let Some(keyword) = keyword_for_synonym_or_typo(&lower) {
        return keyword.to_owned();
    }
    if let Some(subnet) = parse_subnet_lenient(&lower) {
        let first = ipnetwork::IpNetwork::new(subnet.network(), subnet.prefix());
        return format_subnet(first.unwrap_or(subnet));
    }
    match lower.split_once(['/', ':']) {
        Some((protocol @ ("tcp" | "udp"), port)) => format!("{port}/{protocol}"),
        Some(("net", _)) => written.to_owned(),
        _ => lower,
    }
}

/// Adds the entries for the words between two commas. `carried` are the ports of the texts before, which had no
/// client. None unless each word has a certain place.
fn push_corrected_inbound_entries(
    text: &str,
    carried: &mut Vec<String>,
    all: &mut Vec<String>,
) -> Option<()> {
    let mut ports = std::mem::take(carried);
    let mut clients = Vec::new();
    let mut has_from = false;
    let words = Vec::from_iter(
        text.split_ascii_whitespace()
            .map(correct_keyword_subnet_or_port),
    );
    let mut end = |ports: &mut Vec<String>, clients: &mut Vec<String>| {
        let [ports, clients] = [ports, clients].map(|it| std::mem::take(it).join(" "));
        all.push(format!("{ports} from {clients}"));
    };
    for word in &words {
        let is_near = word.len() < 6 && strsim::osa_distance(word, "from") <= 1;
        let pair = word.split_once(':');
        match pair.filter(|(first, port)| *first != "net" && PortRange::looks_like_ports(port)) {
            _ if word == "from" || is_near && !ports.is_empty() && clients.is_empty() => {
                // A word before `from` that is no port, such as `icmp`, was meant to narrow the entry.
                has_from = (clients.is_empty() && !has_from).then_some(true)?;
            }
            _ if word == "watch" => {}
            // `8080:80` has the published port first.
            Some((first, port)) if PortRange::looks_like_ports(first) && clients.is_empty() => {
                ports.push(port.to_owned());
            }
            Some((client, port)) if words.iter().all(|it| it.contains(':')) && ports.is_empty() => {
                end(&mut vec![port.to_owned()], &mut vec![client.to_owned()]);
            }
            Some(_) => return None,
            None if !PortRange::looks_like_ports(word) => clients.push(word.clone()),
            None if clients.is_empty() && !has_from => ports.push(word.clone()),
            // A comma is missing, as in `22 from lan 443 from any`.
            None if has_from && !ports.is_empty() && !clients.is_empty() => {
                end(&mut ports, &mut clients);
                (ports, has_from) = (vec![word.clone()], false);
            }
            None if words.len() == 2 && ports.is_empty() && !has_from => ports.push(word.clone()),
            None => return None,
        }
    }
    match (&ports[..], &clients[..]) {
        (_, []) if has_from => return None,
        // In `80, 443 from any`, the first port belongs to the next entry.
        (_, []) => *carried = ports,
        ([], [only]) if only == "none" => all.push(only.clone()),
        // `ping anywhere` and `http all` name a kind of traffic.
        ([], [_, _, ..]) if !has_from => return None,
        _ => end(&mut ports, &mut clients),
    }
    all.extend(words.into_iter().find(|word| word == "watch"));
    Some(())
}

pub(super) fn corrected_inbound_list(entries: &[&str]) -> Option<String> {
    let mut all = Vec::new();
    let mut carried = Vec::new();
    for text in entries.iter().flat_map(|entry| entry.split(';')) {
        push_corrected_inbound_entries(text, &mut carried, &mut all)?;
    }
    carried.is_empty().then(|| all.join(", "))
}

pub(super) fn corrected_outbound_list(entries: &[&str]) -> Option<String> {
    // Each destination with its ports.
    let mut all: Vec<(String, Option<String>)> = Vec::new();
    let mut words = Vec::from_iter(entries.iter().flat_map(|entry| entry.split(';')));
    // In `443 to api.example.com`, the port belongs to the destination after it.
    for at in 2..words.len() {
        if words[at - 1] == "to" && PortRange::looks_like_ports(words[at - 2]) {
            words.swap(at - 2, at);
        }
    }
    let mut has_loose_port = false;
    for entry in words {
        let entry = entry.trim_matches(['"', '\'']).to_ascii_lowercase();
        let (rest, usual) = match entry.split_once("://") {
            Some(("https" | "wss", rest)) => (rest.split('/').next(), Some("443")),
            Some(("http" | "ws", rest)) => (rest.split('/').next(), Some("80")),
            _ => (None, None),
        };
        let (to, ports) = split_host_and_ports(rest.unwrap_or(&entry));
        let ports = ports.or(usual).map(correct_keyword_subnet_or_port);
        // `api.example.com :443` is the same as without the colon.
        let to = ports
            .as_deref()
            .filter(|_| to.is_empty())
            .unwrap_or(to)
            .to_owned();
        let to = to.as_str();
        has_loose_port |= PortRange::looks_like_ports(to);
        match all.last_mut() {
            _ if matches!(to, "" | "to") => {}
            Some((_, own @ None)) if PortRange::looks_like_ports(to) => *own = Some(to.to_owned()),
            Some((before, _)) if PortRange::looks_like_ports(to) => {
                let again = (before.clone(), Some(to.to_owned()));
                all.push(again);
            }
            // A guess must not open a port to everywhere.
            None if PortRange::looks_like_ports(to) => return None,
            _ if to.len() > 1 && to.starts_with(['.', '*']) => {
                all.push((format!("*.{}", to.trim_start_matches(['.', '*'])), ports));
            }
            _ => all.push((correct_keyword_subnet_or_port(to), ports)),
        }
    }
    // In `443 to a.example b.example`, the port may be meant for both.
    if has_loose_port
        && all
            .iter()
            .any(|(to, ports)| ports.is_none() && to != "watch")
    {
        return None;
    }
    let text = |(to, ports): (String, Option<String>)| match ports {
        Some(ports) if to.contains(':') => format!("[{to}]:{ports}"),
        Some(ports) => format!("{to}:{ports}"),
        None => to,
    };
    Some(crate::join_with_commas(all.into_iter().map(text)))
}
