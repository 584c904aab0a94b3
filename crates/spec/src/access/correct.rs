//! Guesses the list that a mistyped one stands for. A guess is only shown as a hint, and never takes effect.

use super::outbound::split_ports;
use super::{Ports, lenient_subnet, subnet_text};

/// The keyword that a word is a mistake for. Such a word is not taken as a container's name.
pub(super) fn keyword(word: &str) -> Option<&'static str> {
    match word {
        "*" | "all" | "anywhere" | "anyone" | "everyone" | "everything" => Some("any"),
        "localhost" => Some("host"),
        "nobody" | "nothing" | "deny" => Some("none"),
        _ if word.len() < 10 && strsim::osa_distance(word, "internet") == 1 => Some("internet"),
        _ => None,
    }
}

/// Corrects a keyword, a subnet's host bits, and `tcp/80`. Other words stay.
fn word(written: &str) -> String {
    let written = written.trim_matches(['"', '\'']);
    let lower = written.to_ascii_lowercase();
    if let Some(keyword) = keyword(&lower) {
        return keyword.to_owned();
    }
    if let Some(subnet) = lenient_subnet(&lower) {
        let first = ipnetwork::IpNetwork::new(subnet.network(), subnet.prefix());
        return subnet_text(first.unwrap_or(subnet));
    }
    match lower.split_once(['/', ':']) {
        Some((protocol @ ("tcp" | "udp"), port)) => format!("{port}/{protocol}"),
        Some(("net", _)) => written.to_owned(),
        _ => lower,
    }
}

/// Leaves `none` out beside other entries.
fn joined(mut entries: Vec<String>) -> String {
    if entries.iter().any(|entry| entry != "none") {
        entries.retain(|entry| entry != "none");
    }
    entries.join(", ")
}

pub(super) fn inbound(entries: &[&str]) -> String {
    let (mut all, mut ports) = (Vec::new(), Vec::new());
    for entry in entries.iter().flat_map(|entry| entry.split(';')) {
        let mut clients = Vec::new();
        for word in entry.split_ascii_whitespace().map(word) {
            let is_from = word.len() < 6 && strsim::osa_distance(&word, "from") <= 1;
            match word.split_once(':') {
                _ if word == "from" || is_from && !ports.is_empty() && clients.is_empty() => {}
                _ if matches!(word.as_str(), "watch" | "none") => all.push(word),
                // As in `api:5432`, or in `8080:80`, which has the published port first.
                Some((first, port)) if first != "net" && Ports::are_meant(port) => {
                    ports.push(port.to_owned());
                    clients.extend((!Ports::are_meant(first)).then(|| first.to_owned()));
                }
                _ if Ports::are_meant(&word) => ports.push(word),
                _ => clients.push(word),
            }
        }
        // In `80, 443 from any`, the first port belongs to the next entry.
        if !clients.is_empty() {
            all.push(format!("{} from {}", ports.join(" "), clients.join(" ")));
            ports.clear();
        }
    }
    all.extend((!ports.is_empty()).then(|| format!("{} from any", ports.join(" "))));
    joined(all)
}

pub(super) fn outbound(entries: &[&str]) -> String {
    // Each destination with its ports.
    let mut all: Vec<(String, Option<String>)> = Vec::new();
    let mut words = Vec::from_iter(entries.iter().flat_map(|entry| entry.split(';')));
    // In `443 to api.example.com`, the port belongs to the destination after it.
    for at in 2..words.len() {
        if words[at - 1] == "to" && Ports::are_meant(words[at - 2]) {
            words.swap(at - 2, at);
        }
    }
    for entry in words {
        let entry = entry.trim_matches(['"', '\'']).to_ascii_lowercase();
        let (rest, usual) = match entry.split_once("://") {
            Some(("https" | "wss", rest)) => (rest.split('/').next(), Some("443")),
            Some(("http" | "ws", rest)) => (rest.split('/').next(), Some("80")),
            _ => (None, None),
        };
        let (to, ports) = split_ports(rest.unwrap_or(&entry));
        let ports = ports.or(usual).map(word);
        match all.last_mut() {
            _ if matches!(to, "" | "to") => {}
            Some((_, own @ None)) if Ports::are_meant(to) => *own = Some(to.to_owned()),
            Some((before, _)) if Ports::are_meant(to) => {
                let again = (before.clone(), Some(to.to_owned()));
                all.push(again);
            }
            // A guess must not open a port to everywhere.
            None if Ports::are_meant(to) => return String::new(),
            _ if to.len() > 1 && to.starts_with(['.', '*']) => {
                all.push((format!("*.{}", to.trim_start_matches(['.', '*'])), ports));
            }
            _ => all.push((word(to), ports)),
        }
    }
    let text = |(to, ports): (String, Option<String>)| match ports {
        Some(ports) if to.contains(':') => format!("[{to}]:{ports}"),
        Some(ports) => format!("{to}:{ports}"),
        None => to,
    };
    joined(all.into_iter().map(text).collect())
}
