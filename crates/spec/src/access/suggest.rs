//! Guesses which access list the user meant by an invalid list. A guess is only shown as a hint,
//! and never takes effect. Users paste hints, so no guess is made that could allow more than the
//! user intended.

use super::outbound::split_host_and_ports;
use super::{PortRange, format_subnet, parse_subnet_lenient};

/// Returns the keyword of which `word` is a synonym or misspelling. Such a word is never accepted
/// as a container's name.
pub(super) fn keyword_for_synonym_or_typo(word: &str) -> Option<&'static str> {
    match word {
        "*" | "all" | "anywhere" | "anyone" | "everyone" | "everything" => Some("any"),
        "localhost" => Some("host"),
        "nobody" | "nothing" | "deny" => Some("none"),
        _ if word.len() < 10 && strsim::osa_distance(word, "internet") == 1 => Some("internet"),
        _ => None,
    }
}

/// Corrects one word: replaces a keyword's synonym, clears a subnet's host bits, and turns `tcp/80`
/// into `80/tcp`. Other words only lose their quotes and, except for `net:NAME`, become lower case.
fn correct_keyword_subnet_or_port(written: &str) -> String {
    let written = written.trim_matches(['"', '\'']);
    let lower = written.to_ascii_lowercase();

    if let Some(keyword) = keyword_for_synonym_or_typo(&lower) {
        return keyword.to_owned();
    }
    if let Some(subnet) = parse_subnet_lenient(&lower) {
        let without_host_bits = ipnetwork::IpNetwork::new(subnet.network(), subnet.prefix());
        return format_subnet(without_host_bits.unwrap_or(subnet));
    }

    match lower.split_once(['/', ':']) {
        Some((protocol @ ("tcp" | "udp"), port)) => format!("{port}/{protocol}"),
        Some(("net", _)) => written.to_owned(),
        _ => lower,
    }
}

/// Appends to `entries` the corrected entries for the `text` between two commas. `carried_ports`
/// holds the ports of earlier parts that named no client. Returns `None` if the role of any word is
/// uncertain.
fn push_corrected_inbound_entries(
    text: &str,
    carried_ports: &mut Vec<String>,
    entries: &mut Vec<String>,
) -> Option<()> {
    let mut ports = std::mem::take(carried_ports);
    let mut clients = Vec::new();
    let mut has_from = false;
    let words = Vec::from_iter(
        text.split_ascii_whitespace()
            .map(correct_keyword_subnet_or_port),
    );

    let mut finish_entry = |ports: &mut Vec<String>, clients: &mut Vec<String>| {
        let [ports, clients] = [ports, clients].map(|list| std::mem::take(list).join(" "));
        entries.push(format!("{ports} from {clients}"));
    };

    for word in &words {
        let resembles_from = word.len() < 6 && strsim::osa_distance(word, "from") <= 1;
        let pair = word.split_once(':');
        match pair.filter(|(first, port)| *first != "net" && PortRange::looks_like_ports(port)) {
            _ if word == "from" || resembles_from && !ports.is_empty() && clients.is_empty() => {
                // Give up on a second `from`, or if a word before `from` is not a port: a word such
                // as `icmp` was meant to narrow the entry.
                if !clients.is_empty() || has_from {
                    return None;
                }
                has_from = true;
            }
            _ if word == "watch" => {}
            // In `8080:80`, the first port is the published host port, and the list needs the
            // container's port.
            Some((first, port)) if PortRange::looks_like_ports(first) && clients.is_empty() => {
                ports.push(port.to_owned());
            }
            Some((client, port))
                if words.iter().all(|word| word.contains(':')) && ports.is_empty() =>
            {
                finish_entry(&mut vec![port.to_owned()], &mut vec![client.to_owned()]);
            }
            Some(_) => return None,
            None if !PortRange::looks_like_ports(word) => clients.push(word.clone()),
            None if clients.is_empty() && !has_from => ports.push(word.clone()),
            // A comma is missing, as in `22 from lan 443 from any`.
            None if has_from && !ports.is_empty() && !clients.is_empty() => {
                finish_entry(&mut ports, &mut clients);
                (ports, has_from) = (vec![word.clone()], false);
            }
            None if words.len() == 2 && ports.is_empty() && !has_from => ports.push(word.clone()),
            None => return None,
        }
    }

    match (&ports[..], &clients[..]) {
        (_, []) if has_from => return None,
        // In `80, 443 from any`, the first port belongs to the next entry.
        (_, []) => *carried_ports = ports,
        ([], [only]) if only == "none" => entries.push(only.clone()),
        // In `ping anywhere` or `http all`, the first word is a kind of traffic and not a client,
        // so make no guess.
        ([], [_, _, ..]) if !has_from => return None,
        _ => finish_entry(&mut ports, &mut clients),
    }

    entries.extend(words.into_iter().find(|word| word == "watch"));
    Some(())
}

pub(super) fn corrected_inbound_list(entries: &[&str]) -> Option<String> {
    let mut corrected = Vec::new();
    let mut carried_ports = Vec::new();
    for text in entries.iter().flat_map(|entry| entry.split(';')) {
        push_corrected_inbound_entries(text, &mut carried_ports, &mut corrected)?;
    }
    carried_ports.is_empty().then(|| corrected.join(", "))
}

pub(super) fn corrected_outbound_list(entries: &[&str]) -> Option<String> {
    // The corrected entries, each as a destination with its ports.
    let mut corrected: Vec<(String, Option<String>)> = Vec::new();
    let mut words = Vec::from_iter(entries.iter().flat_map(|entry| entry.split(';')));

    // In `443 to api.example.com`, the port belongs to the destination after it.
    for index in 2..words.len() {
        if words[index - 1] == "to" && PortRange::looks_like_ports(words[index - 2]) {
            words.swap(index - 2, index);
        }
    }

    let mut has_loose_port = false;
    for entry in words {
        let entry = entry.trim_matches(['"', '\'']).to_ascii_lowercase();
        let (authority, scheme_port) = match entry.split_once("://") {
            Some(("https" | "wss", authority)) => (authority.split('/').next(), Some("443")),
            Some(("http" | "ws", authority)) => (authority.split('/').next(), Some("80")),
            _ => (None, None),
        };
        let (destination, ports) = split_host_and_ports(authority.unwrap_or(&entry));
        let ports = ports.or(scheme_port).map(correct_keyword_subnet_or_port);

        // In `api.example.com :443`, treat the word `:443` like the bare port `443`.
        let destination = match &ports {
            Some(ports) if destination.is_empty() => ports.clone(),
            _ => destination.to_owned(),
        };
        let destination = destination.as_str();

        has_loose_port |= PortRange::looks_like_ports(destination);
        match corrected.last_mut() {
            _ if matches!(destination, "" | "to") => {}
            Some((_, last_ports @ None)) if PortRange::looks_like_ports(destination) => {
                *last_ports = Some(destination.to_owned());
            }
            Some((previous_destination, _)) if PortRange::looks_like_ports(destination) => {
                let extra_entry = (previous_destination.clone(), Some(destination.to_owned()));
                corrected.push(extra_entry);
            }
            // Make no guess for a port without a destination, which would open that port to every
            // destination.
            None if PortRange::looks_like_ports(destination) => return None,
            _ if destination.len() > 1 && destination.starts_with(['.', '*']) => {
                corrected.push((
                    format!("*.{}", destination.trim_start_matches(['.', '*'])),
                    ports,
                ));
            }
            _ => corrected.push((correct_keyword_subnet_or_port(destination), ports)),
        }
    }

    // In `443 to a.example b.example`, the port may be meant for both destinations, so make no
    // guess.
    if has_loose_port
        && corrected
            .iter()
            .any(|(destination, ports)| ports.is_none() && destination != "watch")
    {
        return None;
    }

    let format_entry = |(destination, ports): (String, Option<String>)| match ports {
        Some(ports) if destination.contains(':') => format!("[{destination}]:{ports}"),
        Some(ports) => format!("{destination}:{ports}"),
        None => destination,
    };
    Some(crate::join_with_commas(
        corrected.into_iter().map(format_entry),
    ))
}
