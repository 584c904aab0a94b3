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
    /// An attachment's interface, link, network, tenant, address, published port, alias or service.
    /// Only the records can tell which of these it is.
    AttachmentSearchTerm
}

impl AttachmentSearchTerm {
    /// The address, if the name is one, with or without a prefix length.
    pub fn to_ip(&self) -> Option<IpAddr> {
        self.0.split('/').next()?.parse().ok()
    }

    pub fn to_ifname(&self) -> Option<IfName> {
        self.0.parse().ok()
    }

    /// The bare word that was taken for a container's name.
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
            // An interface is the usual argument, so its grammar explains the mistake.
            text.parse::<IfName>()?;
        }
        Ok(Self(text.to_owned()))
    }
}

/// The first argument of `show` and `detach`.
#[derive(Debug, Clone)]
pub enum TargetOrSearchTerm {
    /// A target, or a bare word such as `br0`, which is a container if one has that name.
    Target(TargetArg),
    /// A name that no target can have, such as `net:shop` or `fd00::5`.
    Name(AttachmentSearchTerm),
}

impl FromStr for TargetOrSearchTerm {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        text.parse().map(Self::Target).or_else(|error| {
            let name = text.parse().ok().filter(|_| text.contains([':', '/']));
            name.map(Self::Name).ok_or(error)
        })
    }
}
