//! Reads how the firewall treats forwarded packets in this network namespace.
//!
//! Containers on a bridge lose contact when `br_netfilter` sends bridged frames through the FORWARD
//! chain, and that chain's policy is DROP, as Docker sets it. Both are separate for IPv4 and IPv6.

use std::fmt;
use std::io::ErrorKind;

use serde::Serialize;

use super::accept_rule::{FirewallBackend, IpFamily};
use super::iptables_legacy;
use super::nft_backend::NftBackend;
use crate::link::{self, Link};
use crate::netlink::NetlinkSocket;
use crate::procfile;
use netpipe_base::{Error, Result, ResultExt};

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ForwardFilterState {
    /// The state for IPv4, followed by the state for IPv6.
    pub families: Vec<IpFamilyFilterState>,
}

impl ForwardFilterState {
    /// Reads the forwarding firewall state of the calling thread's network namespace. Fails if this
    /// user may not list nf_tables chains. An unreadable legacy table is not an error, and is
    /// reported in [`IpFamilyFilterState::unread`].
    pub fn read() -> Result<Self> {
        let mut nft = NftBackend::open()?;
        let mut netlink =
            NetlinkSocket::open().or_fail_with(|| "cannot open a netlink socket".into())?;
        let links = link::list(&mut netlink).or_fail_with(|| "cannot list the links".into())?;

        let families = IpFamily::ALL
            .into_iter()
            .map(|family| read_policy_and_br_netfilter(family, &links, &mut nft));
        Ok(Self { families: families.collect::<Result<_>>()? })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct IpFamilyFilterState {
    pub family: IpFamily,
    /// Whether br_netfilter passes bridged packets to this family's firewall
    /// (`net.bridge.bridge-nf-call-iptables`, `-ip6tables`).
    pub bridge_netfilter: bool,
    /// The bridges whose own `nf_call_*` option passes their packets to the firewall, regardless of
    /// the global sysctl.
    pub bridges: Vec<String>,
    /// The `filter` table of each backend that has one.
    pub filters: Vec<FilterTableForwardPolicy>,
    /// Why the legacy table could not be read; `None` if it was read, or is not in use.
    pub unread: Option<UnreadableTableWarning>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FilterTableForwardPolicy {
    pub backend: FirewallBackend,
    /// The policy of FORWARD; `None` if the table has no such base chain.
    pub forward_policy: Option<ChainPolicy>,
    /// Whether the table has a DOCKER-USER chain.
    pub docker_user: bool,
}

impl FilterTableForwardPolicy {
    pub(super) fn is_forward_policy_drop(&self) -> bool {
        self.forward_policy == Some(ChainPolicy::Drop)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ChainPolicy {
    Accept,
    Drop,
}

impl fmt::Display for ChainPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Accept => "ACCEPT",
            Self::Drop => "DROP",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct UnreadableTableWarning {
    pub detail: String,
    pub fix: Option<String>,
}

fn read_policy_and_br_netfilter(
    family: IpFamily,
    links: &[Link],
    nft: &mut NftBackend,
) -> Result<IpFamilyFilterState> {
    let mut filters: Vec<FilterTableForwardPolicy> =
        nft.read_filter_forward_policy(family)?.into_iter().collect();
    let mut unread = None;
    match iptables_legacy::read_forward_policy_and_rules(family) {
        Ok(Some(legacy)) => filters.push(legacy.filter),
        Ok(None) => {}
        // The legacy table exists but cannot be listed, as when `iptables-legacy` is not installed.
        // The rest of the state is still worth reporting.
        Err(error) => {
            unread = Some(UnreadableTableWarning {
                detail: error.to_string(),
                fix: (!error.hints().is_empty()).then(|| error.hints().join("; ")),
            });
        }
    }

    let global_setting = read_bridge_nf_call_sysctl(family)?;
    let is_br_netfilter_loaded = global_setting.is_some();
    let filtered_bridges = links
        .iter()
        .filter(|link| is_br_netfilter_loaded && family.is_bridge_nf_call_enabled(link.nf_call));
    Ok(IpFamilyFilterState {
        family,
        bridge_netfilter: global_setting.unwrap_or(false),
        bridges: filtered_bridges.map(|link| link.name.clone()).collect(),
        filters,
        unread,
    })
}

/// Reads whether br_netfilter passes this family's packets from all bridges to the firewall, in the
/// calling thread's network namespace. Returns `None` if the module is not loaded; per-bridge
/// options then have no effect either.
pub(super) fn read_bridge_nf_call_sysctl(family: IpFamily) -> Result<Option<bool>> {
    let path = match family {
        IpFamily::V4 => "/proc/sys/net/bridge/bridge-nf-call-iptables",
        IpFamily::V6 => "/proc/sys/net/bridge/bridge-nf-call-ip6tables",
    };
    match procfile::read(path) {
        Ok(value) => Ok(Some(!value.starts_with('0'))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::failed(format!("cannot read {path}")).with_cause(error)),
    }
}
