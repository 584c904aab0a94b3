//! The links on a NIC of the host: its VLANs, and the host's link that reaches containers.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netpipe_base::{Error, Result, ResultExt};
use netpipe_registry::nic_link::HostShim;
use netpipe_spec::{IPV6_MIN_MTU, IfName, LinkKind, VlanId, VlanProtocol};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{addr, route, sysctl};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParentNic {
    pub kind: LinkKind,
    pub link: Link,
    /// The VLAN of it, or the provider's VLAN and the one in that.
    pub vlans: Vec<NicVlan>,
    pub shim: Option<HostShimKernelState>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NicVlan {
    pub name: IfName,
    pub id: VlanId,
    pub protocol: VlanProtocol,
    pub found: Option<Link>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostShimKernelState {
    is_whole: bool,
    pub shim: HostShim,
    pub found: Option<Link>,
    pub own: Vec<IpNetwork>,
    /// Whether the host takes routers' advertisements on a link that is made now; none if
    /// that would have no IPv6.
    pub accept_ra: Option<String>,
    pub reached: Vec<IpAddr>,
}

impl ParentNic {
    pub fn new(kind: LinkKind, link: Link) -> Self {
        Self {
            kind,
            link,
            vlans: Vec::new(),
            shim: None,
        }
    }

    /// The existing parent of the link: the VLAN, or the NIC.
    pub fn topmost_existing_link(&self) -> &Link {
        let there = self.vlans.iter().rev().find_map(|vlan| vlan.found.as_ref());
        there.unwrap_or(&self.link)
    }

    pub fn parent_link(&self) -> Option<&Link> {
        match self.vlans.last() {
            Some(vlan) => vlan.found.as_ref(),
            None => Some(&self.link),
        }
    }

    pub fn parent_name(&self) -> Result<IfName> {
        match self.vlans.last() {
            Some(vlan) => Ok(vlan.name.clone()),
            None => self.link.name.parse(),
        }
    }

    /// Finds the VLAN that is meant, the one in the provider's VLAN if there is one: by what
    /// it is, whatever it is called.
    pub fn load_vlan_links(
        &mut self,
        netlink: &mut NetlinkSocket,
        ids: &[(VlanId, VlanProtocol)],
    ) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        let links = link::list(netlink).or_fail_with(|| "cannot list links".into())?;
        let mut below = Some(self.link.clone());
        for (id, protocol) in ids {
            let on = self.parent_name()?;
            let found = below.as_ref().and_then(|below| {
                let is_on = |link: &Link| link.peer == Some(below.index) && !link.peer_elsewhere;
                let is_meant = |link: &&Link| is_on(link) && link.vlan == Some((*id, *protocol));
                links.iter().find(is_meant).cloned()
            });
            let name = match &found {
                Some(link) => link.name.parse()?,
                None => format_vlan_ifname(&on, *id)?,
            };
            let taken = links.iter().find(|link| link.name == name.as_str());
            if let Some(other) = taken.filter(|_| found.is_none()) {
                return Err(Error::conflict(format!(
                    "`{name}` is {}, not VLAN {id} ({protocol}) of `{on}`",
                    describe_link_kind(other, &links)
                ))
                .with_hint("give that another name, or delete it if nothing needs it"));
            }
            below = found.clone();
            self.vlans.push(NicVlan {
                name,
                id: *id,
                protocol: *protocol,
                found,
            });
        }
        Ok(())
    }
}

/// The name of a VLAN of a NIC that netpipe makes: `eth0.10`, cut with a hash if that is
/// too long for the kernel.
pub fn format_vlan_ifname(on: &IfName, id: VlanId) -> Result<IfName> {
    let whole = format!("{on}.{id}");
    if whole.len() <= IfName::MAX_BYTES {
        return whole.parse();
    }
    let start: String = on.as_str().chars().take(6).collect();
    IfName::with_hash_suffix(&format!("{start}."), 4, &whole)
}

fn describe_link_kind(link: &Link, links: &[Link]) -> String {
    let kind = link.kind.as_deref().unwrap_or("network interface");
    let Some((id, protocol)) = link.vlan else {
        return format!("a {kind}");
    };
    let below = links.iter().find(|other| Some(other.index) == link.peer);
    let below = below.map_or_else(
        || "another network interface".into(),
        |below| format!("`{}`", below.name),
    );
    format!("VLAN {id} ({protocol}) of {below}")
}

impl HostShimKernelState {
    /// Looks at the host's link that reaches containers on a NIC.
    pub fn read(netlink: &mut NetlinkSocket, shim: HostShim) -> Result<Self> {
        let cannot = || format!("cannot look up the link `{}`", shim.name);
        let found = link::find(netlink, shim.name.as_str()).or_fail_with(cannot)?;
        let parent = link::find(netlink, shim.parent.as_str()).or_fail_with(cannot)?;
        let ours = |link: &Link| link.matches_mac_or_owner_mark(shim.mac, Some(&shim.mark));
        if found.as_ref().is_some_and(|link| !ours(link)) {
            return Err(
                Error::conflict(format!("there is a link `{}`, not netpipe's", shim.name))
                    .with_hint("give it another name, or delete it if nothing needs it"),
            );
        }
        let own = list_nic_addresses(netlink, parent.as_ref())?;
        let small = parent.as_ref().is_some_and(|link| link.mtu < IPV6_MIN_MTU);
        let accept_ra = sysctl::get("net/ipv6/conf/default/accept_ra").filter(|_| !small);
        // The NIC may have been renamed, and another one have its name now.
        let is_on_parent =
            |link: &Link| parent.as_ref().is_none_or(|it| link.peer == Some(it.index));
        let whole = found
            .as_ref()
            .filter(|link| shim.matches_link_alias(link) && is_on_parent(link));
        let is_whole = whole.is_some();
        let reached = match whole {
            None => Vec::new(),
            Some(link) => route::list_main_table(netlink)
                .or_fail_with(|| "cannot read the host's routes".into())?
                .iter()
                .filter(|route| route.link == link.index && route.gateway.is_none())
                .map(|route| route.destination.ip())
                .collect(),
        };
        Ok(Self {
            shim,
            found,
            own,
            accept_ra,
            reached,
            is_whole,
        })
    }

    /// Whether it is there and all that belongs to it was done: the mark comes last.
    pub fn is_fully_configured(&self) -> bool {
        self.is_whole
    }

    /// The host's address that one is best reached from: of its subnet, or else any of its
    /// family.
    pub fn source_address_for(&self, ip: IpAddr) -> Option<IpAddr> {
        let mut of_family = self.own.iter().filter(|own| own.is_ipv4() == ip.is_ipv4());
        let near = of_family.clone().find(|own| own.contains(ip));
        near.or_else(|| of_family.next()).map(IpNetwork::ip)
    }
}

/// The addresses that the host has on a NIC, but for those that the kernel gives it.
fn list_nic_addresses(netlink: &mut NetlinkSocket, nic: Option<&Link>) -> Result<Vec<IpNetwork>> {
    let all = addr::list(netlink).or_fail_with(|| "cannot read the host's addresses".into())?;
    let is_own = |index: u32| nic.is_some_and(|nic| nic.index == index);
    let own = all
        .iter()
        .filter(|address| is_own(address.link) && !address.is_ipv6_link_local());
    Ok(own.map(|address| address.ip).collect())
}

#[cfg(test)]
mod tests {
    use super::format_vlan_ifname;
    use netpipe_spec::{IfName, VlanId};

    #[test]
    fn a_name_fits_the_kernel_and_is_its_own() {
        let name = |nic: &str, id| {
            let nic: IfName = nic.parse().unwrap();
            format_vlan_ifname(&nic, VlanId::new(id).unwrap()).unwrap()
        };
        assert_eq!(name("eth0", 10).as_str(), "eth0.10");
        assert_eq!(name("enp0s31f6.10", 20).as_str(), "enp0s31f6.10.20");
        let cut = name("enp0s31f6u1u2", 100);
        assert_eq!((cut.as_str().len(), &cut.as_str()[..7]), (15, "enp0s3."));
        assert_ne!(cut, name("enp0s31f6u1u3", 100));
    }
}
