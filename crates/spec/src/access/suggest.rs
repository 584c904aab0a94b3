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

/// The words of an inbound entry that have been read so far.
#[derive(Default)]
struct PartialInboundEntry {
    ports: Vec<String>,
    clients: Vec<String>,
    /// Whether the keyword `from` has been read.
    has_from: bool,
}

impl PartialInboundEntry {
    /// Reads `word`, which is one of the `words` between two commas. Appends any entry that the
    /// word completes to `entries`. Returns `None` if the word's role is uncertain.
    fn read_word(&mut self, word: &str, words: &[String], entries: &mut Vec<String>) -> Option<()> {
        if self.is_from_keyword(word) {
            // Suggest nothing after a second `from`, or if a word before `from` is not a port. Such
            // a word, like `icmp`, was meant to restrict the entry.
            if self.has_from || !self.clients.is_empty() {
                return None;
            }
            self.has_from = true;
        } else if let Some((prefix, port)) = split_port_suffix(word) {
            self.read_word_with_port(prefix, port, words, entries)?;
        } else if PortRange::looks_like_ports(word) {
            self.read_port(word, words, entries)?;
        } else {
            self.clients.push(word.to_owned());
        }
        Some(())
    }

    /// Returns whether `word` is `from`, or a misspelling of it right after the ports.
    fn is_from_keyword(&self, word: &str) -> bool {
        let resembles_from = word.len() < 6 && strsim::osa_distance(word, "from") <= 1;
        let follows_ports = !self.ports.is_empty() && self.clients.is_empty();
        word == "from" || (resembles_from && follows_ports)
    }

    /// Reads a word of the form `HOST-PORT:PORT` or `CLIENT:PORT`.
    fn read_word_with_port(
        &mut self,
        prefix: &str,
        port: &str,
        words: &[String],
        entries: &mut Vec<String>,
    ) -> Option<()> {
        if PortRange::looks_like_ports(prefix) && self.clients.is_empty() {
            // In `8080:80`, the first port is the published host port. Keep only the second,
            // because access lists name the container's port.
            self.ports.push(port.to_owned());
        } else if self.ports.is_empty() && words.iter().all(|word| word.contains(':')) {
            // In `api:80 db:81`, each word is a whole entry.
            entries.push(format!("{port} from {prefix}"));
        } else {
            return None;
        }
        Some(())
    }

    /// Reads a port, which may also start the next entry.
    fn read_port(&mut self, port: &str, words: &[String], entries: &mut Vec<String>) -> Option<()> {
        let is_before_clients = !self.has_from && self.clients.is_empty();
        // A port may also follow a single client, as in `api 5432`.
        let follows_only_client = !self.has_from && self.ports.is_empty() && words.len() == 2;
        let is_entry_complete = self.has_from && !self.ports.is_empty() && !self.clients.is_empty();

        if is_entry_complete {
            // A comma is missing, as in `22 from lan 443 from any`.
            entries.push(std::mem::take(self).to_text());
        } else if !is_before_clients && !follows_only_client {
            return None;
        }
        self.ports.push(port.to_owned());
        Some(())
    }

    fn to_text(&self) -> String {
        let ports = self.ports.join(" ");
        let clients = self.clients.join(" ");
        format!("{ports} from {clients}")
    }
}

/// Splits `PREFIX:PORT`. In `net:80`, the number is a network's name and not a port.
fn split_port_suffix(word: &str) -> Option<(&str, &str)> {
    word.split_once(':')
        .filter(|(prefix, port)| *prefix != "net" && PortRange::looks_like_ports(port))
}

/// Appends to `entries` the corrected entries for the `text` between two commas. `carried_ports`
/// holds the ports of earlier parts that named no client. Returns `None` if the role of any word is
/// uncertain.
fn push_corrected_inbound_entries(
    text: &str,
    carried_ports: &mut Vec<String>,
    entries: &mut Vec<String>,
) -> Option<()> {
    let words: Vec<String> = text
        .split_ascii_whitespace()
        .map(correct_keyword_subnet_or_port)
        .collect();

    let mut entry = PartialInboundEntry {
        ports: std::mem::take(carried_ports),
        ..PartialInboundEntry::default()
    };
    for word in words.iter().filter(|word| *word != "watch") {
        entry.read_word(word, &words, entries)?;
    }

    match (&entry.ports[..], &entry.clients[..]) {
        (_, []) if entry.has_from => return None,
        // In `80, 443 from any`, the first port belongs to the next entry.
        (_, []) => *carried_ports = entry.ports,
        ([], [only_client]) if only_client == "none" => entries.push(only_client.clone()),
        // In `ping anywhere` or `http all`, the first word is a kind of traffic and not a client,
        // so make no guess.
        ([], [_, _, ..]) if !entry.has_from => return None,
        _ => entries.push(entry.to_text()),
    }

    if words.iter().any(|word| word == "watch") {
        entries.push("watch".to_owned());
    }
    Some(())
}

/// Guesses the inbound list that `entries` were meant to be, or returns `None` if that is
/// uncertain.
pub(super) fn corrected_inbound_list(entries: &[&str]) -> Option<String> {
    let mut corrected = Vec::new();
    let mut carried_ports = Vec::new();
    for text in entries.iter().flat_map(|entry| entry.split(';')) {
        push_corrected_inbound_entries(text, &mut carried_ports, &mut corrected)?;
    }
    carried_ports.is_empty().then(|| corrected.join(", "))
}

/// A destination with its ports, as text.
struct OutboundGuess {
    destination: String,
    ports: Option<String>,
}

impl OutboundGuess {
    /// Splits a word or a URL into its destination and its ports. A word that has only ports, such
    /// as `:443`, is treated like the bare port `443`, and so becomes the destination.
    fn from_word(written: &str) -> Self {
        let word = written.trim_matches(['"', '\'']).to_ascii_lowercase();
        let (authority, scheme_port) = match word.split_once("://") {
            Some(("https" | "wss", rest)) => (rest.split('/').next(), Some("443")),
            Some(("http" | "ws", rest)) => (rest.split('/').next(), Some("80")),
            _ => (None, None),
        };

        let (host, ports) = split_host_and_ports(authority.unwrap_or(&word));
        let ports = ports.or(scheme_port).map(correct_keyword_subnet_or_port);
        let destination = match &ports {
            Some(ports) if host.is_empty() => ports.clone(),
            _ => host.to_owned(),
        };
        Self { destination, ports }
    }

    fn into_text(self) -> String {
        let Self { destination, ports } = self;
        match ports {
            Some(ports) if destination.contains(':') => format!("[{destination}]:{ports}"),
            Some(ports) => format!("{destination}:{ports}"),
            None => destination,
        }
    }
}

/// Guesses the outbound list that `entries` were meant to be, or returns `None` if that is
/// uncertain.
pub(super) fn corrected_outbound_list(entries: &[&str]) -> Option<String> {
    let mut words = Vec::from_iter(entries.iter().flat_map(|entry| entry.split(';')));

    // In `443 to api.example.com`, the port belongs to the destination after it.
    for index in 2..words.len() {
        if words[index - 1] == "to" && PortRange::looks_like_ports(words[index - 2]) {
            words.swap(index - 2, index);
        }
    }

    let mut guesses = Vec::new();
    let mut has_bare_port = false;
    for word in words {
        let OutboundGuess { destination, ports } = OutboundGuess::from_word(word);
        if PortRange::looks_like_ports(&destination) {
            has_bare_port = true;
            add_port_to_last_destination(&mut guesses, destination)?;
        } else if !matches!(destination.as_str(), "" | "to") {
            let destination = correct_destination(&destination);
            guesses.push(OutboundGuess { destination, ports });
        }
    }

    // In `443 to a.example b.example`, the port may be meant for both destinations, so make no
    // guess.
    let lacks_ports = |guess: &OutboundGuess| guess.ports.is_none() && guess.destination != "watch";
    if has_bare_port && guesses.iter().any(lacks_ports) {
        return None;
    }

    let texts = guesses.into_iter().map(OutboundGuess::into_text);
    Some(crate::join_with_commas(texts))
}

/// Gives `port` to the last destination, in a further entry if that already has a port. Returns
/// `None` if there is no destination, because a guess would open the port to every destination.
fn add_port_to_last_destination(guesses: &mut Vec<OutboundGuess>, port: String) -> Option<()> {
    let last = guesses.last_mut()?;
    if last.ports.is_none() {
        last.ports = Some(port);
    } else {
        let destination = last.destination.clone();
        guesses.push(OutboundGuess {
            destination,
            ports: Some(port),
        });
    }
    Some(())
}

/// Turns `.example.com` and `*example.com` into a wildcard, and corrects keywords and subnets.
fn correct_destination(destination: &str) -> String {
    if destination.len() > 1 && destination.starts_with(['.', '*']) {
        format!("*.{}", destination.trim_start_matches(['.', '*']))
    } else {
        correct_keyword_subnet_or_port(destination)
    }
}
