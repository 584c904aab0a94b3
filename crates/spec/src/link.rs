//! Parses the `LINK` argument of `netpipe attach`, which says what a container is plugged into.

use std::fmt;
use std::str::FromStr;

use crate::{
    IfName, Mac, NetworkName, Target, escape_and_truncate, join_with_commas, keyword_enum,
    serde_as_text,
};
use netpipe_base::{Error, Result, command};

const MAC_ARG_PREFIX: &str = "mac:";

/// The parsed LINK argument of a command, which names a link directly or through a network, a MAC
/// address or a second target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkArg {
    /// `br0` or `bridge:lan`.
    Link(LinkSpec),
    /// `net:acme`: the link and the address pool of a registered network.
    Network(NetworkName),
    /// `mac:26:2e:71:98:60:8f` or `macvlan:mac:…`: the NIC of the host with that MAC address, and
    /// the link kind if the user wrote one.
    Nic(Option<LinkKind>, Mac),
    /// `veth:db`: a veth pair to another target.
    Veth(Target),
}

impl FromStr for LinkArg {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Some(target) = text.strip_prefix("veth:") {
            return target.parse().map(Self::Veth);
        }
        if let Some(name) = text.strip_prefix("net:") {
            return name.parse().map(Self::Network);
        }
        if let Some(mac) = text.strip_prefix(MAC_ARG_PREFIX) {
            return Ok(Self::Nic(None, mac.parse()?));
        }
        if let Some((kind, rest)) = text.split_once(':')
            && let Some(mac) = rest.strip_prefix(MAC_ARG_PREFIX)
        {
            return Ok(Self::Nic(Some(kind.parse()?), mac.parse()?));
        }

        reject_target_given_as_link(text)?;

        // As in pipework, the bare word `dummy` is enough: a dummy link needs no name.
        if text == LinkKind::Dummy.as_str() {
            return Ok(Self::Link(LinkSpec { kind: Some(LinkKind::Dummy), name: text.parse()? }));
        }

        text.parse().map(Self::Link).map_err(|error| add_hint_to_write_net_colon_name(error, text))
    }
}

/// Catches swapped arguments, as in `netpipe attach br0 netns:blue`, where a target stands in the
/// place of the link.
///
/// A target is recognised by being a path or by a prefix such as `netns:`. No valid link is
/// rejected, because no prefix of a target is also a kind of link.
fn reject_target_given_as_link(text: &str) -> Result<()> {
    let is_prefixed_target = text.contains(':') && text.parse::<Target>().is_ok();
    if !text.starts_with('/') && !is_prefixed_target {
        return Ok(());
    }

    let target = escape_and_truncate(text);
    Err(Error::usage(format!("`{target}` is a target, and not a link")).with_hint(format!(
        "the target comes before the link, as in: {}",
        command!("netpipe attach", text, "br0 …")
    )))
}

/// Adds the hint to write `net:<NAME>` if `text` is no valid link name but could name a network.
/// Network names may be longer than the 15 bytes of an interface name.
fn add_hint_to_write_net_colon_name(error: Error, text: &str) -> Error {
    match text.parse::<NetworkName>() {
        Ok(name) => error.with_hint(format!("for a network, write `net:{name}`")),
        Err(_) => error,
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkSpec {
    /// The link kind, if the user wrote `KIND:`. If `None`, the kind is detected from the host's
    /// link of that name.
    pub kind: Option<LinkKind>,
    pub name: IfName,
}

impl FromStr for LinkSpec {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (kind, name) = match text.split_once(':') {
            Some((kind, name)) => (Some(kind.parse()?), name),
            None => (None, text),
        };
        let name = name.parse()?;
        Ok(Self { kind, name })
    }
}

impl fmt::Display for LinkSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Some(kind) => write!(f, "{kind}:{}", self.name),
            None => write!(f, "{}", self.name),
        }
    }
}

serde_as_text!(LinkSpec);

keyword_enum! {
    /// The kinds of link that a target can be plugged into. In a LINK argument, the keyword comes
    /// before the colon, as `bridge` does in `bridge:lan`.
    LinkKind, "a kind of link",
    format!(
        "the kinds are: {}, `net:` for a registered network, and `mac:` for the network interface \
         with that MAC",
        join_with_commas(Self::ALL.iter().filter(|kind| **kind != Self::Routed))
    ),
    {
        /// A Linux bridge; the target gets one end of a veth pair.
        Bridge = "bridge",
        /// An Open vSwitch bridge; the target gets one end of a veth pair.
        Ovs = "ovs",
        /// A subinterface of a host NIC, with its own MAC address.
        Macvlan = "macvlan",
        /// A subinterface of a host NIC that shares the NIC's MAC address.
        Ipvlan = "ipvlan",
        /// A physical NIC, which is moved from the host into the target.
        Phys = "phys",
        /// A veth pair whose other end is in another target.
        Veth = "veth",
        /// A dummy interface, which is connected to nothing.
        Dummy = "dummy",
        /// A child of an IP-over-InfiniBand NIC of the host.
        Ipoib = "ipoib",
        /// A veth pair whose other end is in a tenant's router. A `net:NAME` argument selects this
        /// kind for a routed network. The keyword parses too, but is not offered to users.
        Routed = "routed",
    }
}

impl LinkKind {
    /// Returns whether the target's interface is a veth end whose peer is on the host, so that
    /// deleting the host end deletes both. Interfaces of other kinds must be marked, looked up and
    /// deleted inside the target.
    pub fn is_kind_with_veth_end_on_host(self) -> bool {
        matches!(self, Self::Bridge | Self::Ovs)
    }
}

/// Returns whether the name starts with `ovs`. As in pipework, a new bridge with such a name is an
/// Open vSwitch bridge.
pub fn name_starts_with_ovs(name: &IfName) -> bool {
    name.as_str().starts_with("ovs")
}

keyword_enum! {
    /// A flag of a bridge port or of the bridge itself, named as in iproute2.
    BridgeOrPortFlag, "a flag of a bridge", format!("the flags are: {}", join_with_commas(Self::ALL)),
    {
        /// The bridge may send a frame back out of the port on which the frame arrived.
        Hairpin = "hairpin",
        /// The port exchanges no frames with other isolated ports.
        Isolated = "isolated",
        /// The bridge also delivers all frames to the host.
        Promiscuous = "promisc",
    }
}

impl BridgeOrPortFlag {
    pub fn is_port_flag(self) -> bool {
        self != Self::Promiscuous
    }
}

#[cfg(test)]
mod tests {
    use super::{LinkArg, LinkKind};

    #[test]
    fn a_nic_is_known_by_its_address() {
        let mac = "26:2e:71:98:60:8f".parse().unwrap();
        for (text, kind) in [
            ("mac:26:2e:71:98:60:8f", None),
            ("macvlan:mac:26:2e:71:98:60:8F", Some(LinkKind::Macvlan)),
            ("phys:mac:26:2e:71:98:60:8f", Some(LinkKind::Phys)),
        ] {
            assert_eq!(text.parse::<LinkArg>().unwrap(), LinkArg::Nic(kind, mac));
        }
    }

    #[test]
    fn a_dummy_link_needs_no_name() {
        let LinkArg::Link(link) = "dummy".parse().unwrap() else {
            panic!("not a link");
        };
        assert_eq!(link.to_string(), "dummy:dummy");
    }
}
