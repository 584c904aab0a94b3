//! Guesses what the user meant by an access list that does not parse, for a "did you mean" hint.
//!
//! A guess never takes effect, and may still be invalid. But users paste hints, so none is made
//! when a word's role is uncertain: dropping `icmp` from `icmp from lan` would open all ports.

use super::outbound::split_host_and_ports;
use super::{PortRange, format_subnet, parse_subnet_lenient};

/// The role of a word is uncertain, so no guess is made.
struct Uncertain;

/// Guesses the inbound list that `entries` were meant to be, or returns `None` if that is
/// uncertain.
pub(super) fn corrected_inbound_list(entries: &[&str]) -> Option<String> {
    let mut guess = InboundGuess::default();
    for part in entries.iter().flat_map(|entry| entry.split(';')) {
        guess.consume_comma_separated_part(part).ok()?;
    }

    // Make no guess if ports are left without a client, as in `80, 443`. Guessing a client could
    // open the ports to more than was meant.
    let has_ports_without_client = !guess.current.ports.is_empty();
    if has_ports_without_client {
        return None;
    }
    Some(guess.entries.join(", "))
}

/// An inbound list that is being corrected word by word.
#[derive(Default)]
struct InboundGuess {
    entries: Vec<String>,
    current: PartialInboundEntry,
}

impl InboundGuess {
    /// Reads a part of the list, which is the text between two commas or semicolons.
    fn consume_comma_separated_part(&mut self, part: &str) -> Result<(), Uncertain> {
        let words: Vec<String> =
            part.split_ascii_whitespace().map(correct_keyword_subnet_or_port).collect();

        for word in words.iter().filter(|word| *word != "watch") {
            self.consume_word_as_port_or_client(word, &words)?;
        }
        self.finish_entry_unless_only_ports()?;

        if words.iter().any(|word| word == "watch") {
            self.entries.push("watch".to_owned());
        }
        Ok(())
    }

    /// Reads `word`, which is one of `part_words`, in the first role that fits.
    fn consume_word_as_port_or_client(
        &mut self,
        word: &str,
        part_words: &[String],
    ) -> Result<(), Uncertain> {
        if self.current.is_from_keyword(word) {
            return self.consume_from_keyword();
        }
        if let Some((prefix, port)) = split_port_suffix(word) {
            return self.consume_word_with_port_after_colon(prefix, port, part_words);
        }
        if PortRange::looks_like_ports(word) {
            return self.read_port(word, part_words);
        }
        self.current.clients.push(word.to_owned());
        Ok(())
    }

    /// Reads `from`, and gives up if the entry has anything but ports before it. A word such as
    /// `icmp` there was meant to restrict the entry, and must not be dropped.
    fn consume_from_keyword(&mut self) -> Result<(), Uncertain> {
        if !self.current.has_no_from_keyword_or_client_yet() {
            return Err(Uncertain);
        }
        self.current.has_from = true;
        Ok(())
    }

    fn consume_word_with_port_after_colon(
        &mut self,
        prefix: &str,
        port: &str,
        part_words: &[String],
    ) -> Result<(), Uncertain> {
        // In `8080:80`, the first port is the published host port. Keep only the second, because
        // access lists name the container's port.
        if PortRange::looks_like_ports(prefix) && self.current.clients.is_empty() {
            self.current.ports.push(port.to_owned());
            return Ok(());
        }

        // In `api:80 db:81`, each word is a whole entry.
        if self.current.ports.is_empty() && part_words.iter().all(|word| word.contains(':')) {
            self.entries.push(format!("{port} from {prefix}"));
            return Ok(());
        }
        Err(Uncertain)
    }

    fn read_port(&mut self, port: &str, part_words: &[String]) -> Result<(), Uncertain> {
        if self.current.is_complete() {
            // A comma is missing, as in `22 from lan 443 from any`.
            self.entries.push(std::mem::take(&mut self.current).to_text());
        // A port among the clients, as in `api db 5432`, might be meant for one of them or for all.
        } else if !self.current.can_next_word_be_port(part_words) {
            return Err(Uncertain);
        }
        self.current.ports.push(port.to_owned());
        Ok(())
    }

    /// Finishes the current entry at the end of a part, unless the entry has only ports so far.
    fn finish_entry_unless_only_ports(&mut self) -> Result<(), Uncertain> {
        // In `80, 443 from any`, the first port belongs to the entry of the next part.
        if self.current.has_no_from_keyword_or_client_yet() {
            return Ok(());
        }

        let entry = std::mem::take(&mut self.current);
        // In `ping anywhere` or `http all`, the first word is a kind of traffic and not a client.
        let may_name_traffic = entry.ports.is_empty() && !entry.has_from && entry.clients.len() > 1;
        if entry.clients.is_empty() || may_name_traffic {
            return Err(Uncertain);
        }

        // `none` is a whole list and not a client, so it gets no `from`.
        if entry.ports.is_empty() && entry.clients == ["none"] {
            self.entries.push("none".to_owned());
        } else {
            self.entries.push(entry.to_text());
        }
        Ok(())
    }
}

/// The words of an inbound entry that have been read so far.
#[derive(Default)]
struct PartialInboundEntry {
    ports: Vec<String>,
    clients: Vec<String>,
    has_from: bool,
}

impl PartialInboundEntry {
    fn has_no_from_keyword_or_client_yet(&self) -> bool {
        !self.has_from && self.clients.is_empty()
    }

    fn is_complete(&self) -> bool {
        self.has_from && !self.ports.is_empty() && !self.clients.is_empty()
    }

    /// Returns whether a port may come next: before the clients, or after a single client, as in
    /// `api 5432`.
    fn can_next_word_be_port(&self, part_words: &[String]) -> bool {
        // A port after a client is unambiguous if the two are the part's only words.
        let is_word_pair = matches!(part_words, [_, _]);
        let follows_only_client = is_word_pair && !self.has_from && self.ports.is_empty();
        self.has_no_from_keyword_or_client_yet() || follows_only_client
    }

    fn is_from_keyword(&self, word: &str) -> bool {
        let follows_ports = !self.ports.is_empty() && self.clients.is_empty();
        word == "from" || (follows_ports && is_one_typo_from(word, "from"))
    }

    /// Formats the entry as `<PORTS> from <CLIENTS>`. Without ports, the text starts with a space
    /// and `from`.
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

/// Guesses the outbound list that `entries` were meant to be, or returns `None` if that is
/// uncertain.
pub(super) fn corrected_outbound_list(entries: &[&str]) -> Option<String> {
    let mut words = Vec::from_iter(entries.iter().flat_map(|entry| entry.split(';')));
    move_ports_after_their_destinations(&mut words);

    // A port that stands alone, as in `api.example.com 443`, goes to the destination before it.
    let mut guesses = Vec::new();
    let mut has_bare_port = false;
    for word in words {
        match OutboundWord::parse(word) {
            OutboundWord::BarePort(port) => {
                has_bare_port = true;
                add_port_to_last_destination(&mut guesses, port).ok()?;
            }
            OutboundWord::Destination(guess) => guesses.push(guess),
            OutboundWord::Filler => {}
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

/// Reorders `443 to api.example.com` into `api.example.com to 443`.
fn move_ports_after_their_destinations(words: &mut [&str]) {
    for destination_index in 2..words.len() {
        let port_index = destination_index - 2;
        if PortRange::looks_like_ports(words[port_index]) && words[port_index + 1] == "to" {
            words.swap(port_index, destination_index);
        }
    }
}

enum OutboundWord {
    /// Ports without a destination, such as `443` or `:443`.
    BarePort(String),
    Destination(OutboundGuess),
    /// The word `to`, or an empty word.
    Filler,
}

impl OutboundWord {
    fn parse(written: &str) -> Self {
        let word = written.trim_matches(['"', '\'']).to_ascii_lowercase();
        let (authority, scheme_port) = match word.split_once("://") {
            Some(("https" | "wss", rest)) => (rest.split('/').next(), Some("443")),
            Some(("http" | "ws", rest)) => (rest.split('/').next(), Some("80")),
            _ => (None, None),
        };

        let (host, ports) = split_host_and_ports(authority.unwrap_or(&word));
        let ports = ports.or(scheme_port).map(correct_keyword_subnet_or_port);
        // In a word such as `:443`, the host is empty and the port is all there is.
        let host_or_ports = match &ports {
            Some(ports) if host.is_empty() => ports.clone(),
            _ => host.to_owned(),
        };

        if PortRange::looks_like_ports(&host_or_ports) {
            return Self::BarePort(host_or_ports);
        }
        if matches!(host_or_ports.as_str(), "" | "to") {
            return Self::Filler;
        }
        let destination = correct_destination(&host_or_ports);
        Self::Destination(OutboundGuess { destination, ports })
    }
}

struct OutboundGuess {
    destination: String,
    ports: Option<String>,
}

impl OutboundGuess {
    fn into_text(self) -> String {
        let Self { destination, ports } = self;
        match ports {
            // An IPv6 address needs brackets before a port, as in `[2001:db8::1]:25`.
            Some(ports) if destination.contains(':') => format!("[{destination}]:{ports}"),
            Some(ports) => format!("{destination}:{ports}"),
            None => destination,
        }
    }
}

/// Gives `port` to the last destination, repeating the destination if it already has a port. Fails
/// if there is no destination, because a guess would open the port to every destination.
fn add_port_to_last_destination(
    guesses: &mut Vec<OutboundGuess>,
    port: String,
) -> Result<(), Uncertain> {
    let last_guess = guesses.last_mut().ok_or(Uncertain)?;
    if last_guess.ports.is_none() {
        last_guess.ports = Some(port);
    } else {
        let destination = last_guess.destination.clone();
        guesses.push(OutboundGuess { destination, ports: Some(port) });
    }
    Ok(())
}

/// Turns `.example.com` and `*example.com` into a wildcard, and corrects keywords and subnets.
fn correct_destination(destination: &str) -> String {
    if destination.len() > 1 && destination.starts_with(['.', '*']) {
        format!("*.{}", destination.trim_start_matches(['.', '*']))
    } else {
        correct_keyword_subnet_or_port(destination)
    }
}

/// Corrects one word: replaces a keyword's synonym or misspelling, clears a subnet's host bits, and
/// turns `tcp/80` or `tcp:80` into `80/tcp`. Other words only lose their quotes and, except for
/// `net:NAME`, become lower case.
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

/// Returns the keyword of which `word` is a synonym or misspelling. Access lists reject such a word
/// as a client or a destination.
pub(super) fn keyword_for_synonym_or_typo(word: &str) -> Option<&'static str> {
    match word {
        "*" | "all" | "anywhere" | "anyone" | "everyone" | "everything" => Some("any"),
        "localhost" => Some("host"),
        "nobody" | "nothing" | "deny" => Some("none"),
        _ if is_one_typo_from(word, "internet") => Some("internet"),
        _ => None,
    }
}

/// Returns whether `word` is exactly one edit away from `keyword`, and at most one byte longer.
fn is_one_typo_from(word: &str, keyword: &str) -> bool {
    word.len() <= keyword.len() + 1 && strsim::osa_distance(word, keyword) == 1
}
