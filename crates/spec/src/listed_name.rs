//! Lets `netpipe show` and `netpipe detach` take a name that the user saw in `netpipe ls`.
//!
//! The text alone often does not tell a target from another *search term*: `br0` could be a
//! container or a bridge. So the parsers just check that the text could be such a name, and leave
//! the decision to the code that searches the records.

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

        if is_valid {
            return Ok(Self(text.to_owned()));
        }

        // No form has matched. The parser of interface names supplies the error message.
        text.parse::<IfName>().map(|_| Self(text.to_owned()))
    }
}

/// The first argument of `show` and `detach`.
#[derive(Debug, Clone)]
pub enum AttachmentSelectorArg {
    /// A target. A bare word such as `br0` also parses as a target, and means a container if a
    /// container has that name.
    Target(TargetArg),
    /// A name that cannot be parsed as a target, such as `net:shop` or `fd00::5`.
    Name(AttachmentSearchTerm),
}

impl FromStr for AttachmentSelectorArg {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let target_error = match text.parse::<TargetArg>() {
            Ok(target) => return Ok(Self::Target(target)),
            Err(error) => error,
        };

        // Text with `:` or `/`, such as `net:shop`, gets a second chance as a search term. Any
        // other text is reported as an invalid target.
        if text.contains([':', '/'])
            && let Ok(term) = text.parse::<AttachmentSearchTerm>()
        {
            return Ok(Self::Name(term));
        }
        Err(target_error)
    }
}
