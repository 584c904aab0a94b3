//! The list `in`: entries of the form `[PORT… from] WHO…`.

use std::fmt;

use ipnetwork::IpNetwork;

use super::{Entry, List, Ports, correct, doubts, looks_like_address, subnet, subnet_text};
use crate::{Alias, NetworkName, refused};
use netpipe_base::Result;

const CLIENTS: &str =
    "write a container's name, net:NETWORK, an address, a subnet, host, lan, internet or any";

/// Who may connect to a container.
pub type InList = List<InEntry>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InEntry {
    /// The container's own ports, not the published ones. Empty for all ports and protocols.
    pub ports: Vec<Ports>,
    pub from: Vec<Who>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Who {
    Any,
    /// A client outside the tenant, with a private address or one in the host's subnets.
    Lan,
    /// Any other client outside the tenant.
    Internet,
    /// The container's host at a published port, and each host that is a member of the tenant.
    Host,
    Subnet(IpNetwork),
    /// All members of one of the tenant's networks.
    Network(NetworkName),
    /// The tenant's containers with this name, alias or Compose service, in lower case.
    Name(Alias),
}

impl Who {
    fn read(word: &str, written: &str) -> Result<Self> {
        Ok(match word {
            "any" => Self::Any,
            "lan" => Self::Lan,
            "internet" => Self::Internet,
            "host" => Self::Host,
            "none" | "watch" => {
                let hint = format!("`{word}` is a separate entry: put a comma before it");
                return Err(refused(word, "a client", hint));
            }
            _ if word.starts_with("net:") => Self::Network(written["net:".len()..].parse()?),
            _ if looks_like_address(word) => Self::Subnet(subnet(word)?),
            _ if Ports::are_meant(word) => {
                let hint = "ports come before `from`, as in `80 443 from proxy`";
                return Err(refused(word, "a client", hint));
            }
            _ => match word.parse() {
                Ok(name) if word != "from" && correct::keyword(word).is_none() => Self::Name(name),
                _ => return Err(refused(written, "a client", CLIENTS)),
            },
        })
    }
}

impl Entry for InEntry {
    fn split(list: &str) -> Vec<&str> {
        let all = list.split([',', '\n']).map(str::trim_ascii);
        all.filter(|entry| !entry.is_empty()).collect()
    }

    fn read(text: &str, written: &str) -> Result<Self> {
        let words = text.split_ascii_whitespace();
        let words = Vec::from_iter(words.zip(written.split_ascii_whitespace()));
        let (ports, clients) = match words.iter().position(|(word, _)| *word == "from") {
            Some(at) => (&words[..at], &words[at + 1..]),
            None => (&[][..], &words[..]),
        };
        let ports = ports.iter().map(|(word, _)| word.parse());
        let from = clients.iter().map(|(word, own)| Who::read(word, own));
        let ports = ports.collect::<Result<_>>()?;
        let from: Vec<Who> = from.collect::<Result<_>>()?;
        if from.is_empty() {
            let what = "an entry: it specifies no client";
            return Err(refused(written, what, CLIENTS));
        }
        Ok(Self { ports, from })
    }

    fn weight(&self) -> usize {
        self.ports.len().max(1) * self.from.len()
    }

    fn guess(list: &str) -> Option<String> {
        correct::inbound(&Self::split(list))
    }

    fn check_meaning(&self) -> Result<()> {
        doubts::refuse_negation(self)
    }

    fn doubts(entries: &[Self]) -> Vec<String> {
        doubts::all(entries)
    }

    fn common(&self, other: &Self) -> Vec<Self> {
        super::narrow::inbound(self, other)
    }
}

impl fmt::Display for InEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut words = Vec::from_iter(self.ports.iter().map(Ports::to_string));
        words.extend((!self.ports.is_empty()).then(|| "from".to_owned()));
        words.extend(self.from.iter().map(Who::to_string));
        f.write_str(&words.join(" "))
    }
}

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Lan => f.write_str("lan"),
            Self::Internet => f.write_str("internet"),
            Self::Host => f.write_str("host"),
            Self::Subnet(subnet) => f.write_str(&subnet_text(*subnet)),
            Self::Network(name) => write!(f, "net:{name}"),
            Self::Name(name) => name.fmt(f),
        }
    }
}
