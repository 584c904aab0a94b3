//! The treatment of forwarded packets in this network namespace, read-only: the facts behind
//! [`needed`](super::needed), and all of them for `netpipe doctor`.

use std::fmt;
use std::io::ErrorKind;

use serde::Serialize;

use super::legacy;
use super::nft::Nft;
use super::rule::{Backend, Family};
use crate::link::{self, Link};
use crate::netlink::NetlinkSocket;
use crate::procfile;
use netpipe_base::{Context, Error, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Policy {
    Accept,
    Drop,
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Accept => "ACCEPT",
            Self::Drop => "DROP",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Filter {
    pub backend: Backend,
    /// The policy of FORWARD; `None` if the table has no such base chain.
    pub forward_policy: Option<Policy>,
    pub docker_user: bool,
}

impl Filter {
    pub(super) fn drops(&self) -> bool {
        self.forward_policy == Some(Policy::Drop)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FamilyState {
    pub family: Family,
    /// Whether br_netfilter hands bridged packets to this family's filters
    /// (`net.bridge.bridge-nf-call-iptables`, `-ip6tables`).
    pub bridge_netfilter: bool,
    /// The bridges that have it done with their own packets, whatever the setting for all.
    pub bridges: Vec<String>,
    pub filters: Vec<Filter>,
    pub unread: Option<Warning>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Warning {
    pub detail: String,
    pub fix: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ForwardState {
    /// IPv4, then IPv6.
    pub families: Vec<FamilyState>,
}

impl ForwardState {
    /// Reads the state of the calling thread's network namespace. Fails if the kernel does
    /// not let this user list chains; a legacy table that cannot be read is no failure but
    /// is noted in [`FamilyState::unread`].
    pub fn read() -> Result<Self> {
        let mut nft = Nft::open()?;
        let mut netlink =
            NetlinkSocket::open().or_failed(|| "cannot open a netlink socket".into())?;
        let links = link::list(&mut netlink).or_failed(|| "cannot list the links".into())?;
        let families = Family::ALL
            .into_iter()
            .map(|family| family_state(family, &links, &mut nft));
        Ok(Self {
            families: families.collect::<Result<_>>()?,
        })
    }
}

fn family_state(family: Family, links: &[Link], nft: &mut Nft) -> Result<FamilyState> {
    let mut filters: Vec<Filter> = nft.filter(family)?.into_iter().collect();
    let mut unread = None;
    match legacy::snapshot(family) {
        Ok(found) => filters.extend(found.map(|found| found.filter)),
        Err(error) => {
            unread = Some(Warning {
                detail: error.to_string(),
                fix: (!error.hints().is_empty()).then(|| error.hints().join("; ")),
            });
        }
    }
    let for_all = bridge_netfilter(family)?;
    let own = links
        .iter()
        .filter(|link| for_all.is_some() && family.is_called(link.nf_call));
    Ok(FamilyState {
        family,
        bridge_netfilter: for_all.unwrap_or(false),
        bridges: own.map(|link| link.name.clone()).collect(),
        filters,
        unread,
    })
}

/// Whether br_netfilter hands this family's packets of all bridges to its filters, in the
/// calling thread's network namespace; none without the module, when the file is missing and
/// a bridge's own setting has no effect either.
pub(super) fn bridge_netfilter(family: Family) -> Result<Option<bool>> {
    let path = match family {
        Family::V4 => "/proc/sys/net/bridge/bridge-nf-call-iptables",
        Family::V6 => "/proc/sys/net/bridge/bridge-nf-call-ip6tables",
    };
    match procfile::read(path) {
        Ok(value) => Ok(Some(!value.starts_with('0'))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::failed(format!("cannot read {path}")).because(error)),
    }
}
