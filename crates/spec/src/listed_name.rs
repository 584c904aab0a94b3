//! Arguments that select attachments by a name that `netpipe ls` prints.

use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;

use crate::{
    DnsAlias, IfName, LinkArg, Mac, NetworkName, PortMapping, Target, TargetArg,
    validated_string_type,
};
use netpipe_base::{Error, Result};

validated_string_type! {
    /// A term that selects attachments by interface, link, network, tenant, address, published
    /// port, alias or service. The kind of name is known only once the term is matched against the
    /// records.
    AttachmentSearchTerm
}

impl AttachmentSearchTerm {
    /// Parses the term as an IP address, ignoring any prefix length.
    pub fn to_ip(&self) -> Option<IpAddr> {
        self.0.split('/').next()?.parse().ok()
    }

    pub fn to_ifname(&self) -> Option<IfName> {
        self.0.parse().ok()
    }

    /// Reinterprets a container name as a search term. Returns `None` for other kinds of target.
    pub fn from_target(target: &Target) -> Option<Self> {
        match target {
            Target::Container(name) => Some(Self(name.clone())),
            _ => None,
        }
    }
}

impl FromStr for AttachmentSearchTerm {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        // `ls` prints the link of a veth pair as `veth:TARGET/IFNAME`.
        let is_veth_end = text.rsplit_once('/').is_some_and(|(link, ifname)| {
            matches!(link.parse(), Ok(LinkArg::Veth(_))) && ifname.parse::<IfName>().is_ok()
        });
        let is_valid = is_veth_end
            || text.parse::<LinkArg>().is_ok()
            || text.parse::<NetworkName>().is_ok()
            || text.parse::<DnsAlias>().is_ok()
            || text.parse::<IpNetwork>().is_ok()
            || text.parse::<Mac>().is_ok()
            || text.parse::<PortMapping>().is_ok();

        if !is_valid {
            // Users most often mean an interface, so report the error of the interface name parser.
            text.parse::<IfName>()?;
        }
        Ok(Self(text.to_owned()))
    }
}

/// The first argument of `show` and `detach`.
#[derive(Debug, Clone)]
pub enum TargetOrSearchTerm {
    /// A target. A bare word such as `br0` also parses as a target, and means a container if a
    /// container has that name.
    Target(TargetArg),
    /// A name that cannot be parsed as a target, such as `net:shop` or `fd00::5`.
    Name(AttachmentSearchTerm),
}

impl FromStr for TargetOrSearchTerm {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text.parse() {
            Ok(target) => Ok(Self::Target(target)),
            Err(error) if text.contains([':', '/']) => {
                text.parse().map(Self::Name).map_err(|_| error)
            }
            Err(error) => Err(error),
        }
    }
}
