//! Reads what already exists on a host NIC, before a container gets a macvlan or ipvlan there: the
//! VLAN links, which the administrator may have created under any name, and the shim.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netpipe_base::{Error, Result, ResultExt};
use netpipe_registry::nic_link::HostShim;
use netpipe_spec::{IPV6_MIN_MTU, IfName, LinkKind, VlanId, VlanProtocol};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{addr, route, sysctl};

/// A host NIC that is the parent of a macvlan or ipvlan, possibly through VLAN links.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParentNic {
    pub kind: LinkKind,
    pub link: Link,
    /// The VLAN links on the NIC, outermost first: none, one, or two with QinQ.
    pub vlans: Vec<NicVlan>,
    pub shim: Option<HostShimKernelState>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NicVlan {
    pub name: IfName,
    pub id: VlanId,
    pub protocol: VlanProtocol,
    /// The VLAN's link, or `None` if it has not been created yet.
    pub existing_link: Option<Link>,
}

/// The observed state of a shim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostShimKernelState {
    is_fully_configured: bool,
    pub shim: HostShim,
    /// The shim's link, or `None` if it does not exist.
    pub existing_link: Option<Link>,
    /// The host's addresses on the NIC.
    pub nic_addresses: Vec<IpNetwork>,
    /// The default `accept_ra` for a newly created link, or `None` if that link would have no IPv6.
    pub accept_ra: Option<String>,
    /// The addresses to which the host has a route through the shim. Empty unless the shim is fully
    /// configured.
    pub routed_ips: Vec<IpAddr>,
    /// The other destinations, whose route is older than the NIC's IPv4 address. It has no source, so
    /// the kernel may pick an address that containers cannot answer.
    pub ips_routed_without_source: Vec<IpAddr>,
}

impl ParentNic {
    pub fn new(kind: LinkKind, link: Link) -> Self {
        Self { kind, link, vlans: Vec::new(), shim: None }
    }

    /// Returns the innermost VLAN link that exists, or else the NIC.
    pub fn existing_inner_vlan_link_or_nic(&self) -> &Link {
        let vlan_link = self.vlans.iter().rev().find_map(|vlan| vlan.existing_link.as_ref());
        vlan_link.unwrap_or(&self.link)
    }

    /// Returns the link that the macvlan or ipvlan is created on, or `None` if that is a VLAN link
    /// which does not exist yet.
    pub fn parent_link(&self) -> Option<&Link> {
        match self.vlans.last() {
            Some(vlan) => vlan.existing_link.as_ref(),
            None => Some(&self.link),
        }
    }

    pub fn parent_name(&self) -> Result<IfName> {
        match self.vlans.last() {
            Some(vlan) => Ok(vlan.name.clone()),
            None => self.link.name.parse(),
        }
    }

    /// Looks up the VLAN links for `ids`, outermost first, and adds them to `vlans`.
    ///
    /// A VLAN link is found by its parent, id and protocol, whatever its name. Fails if a missing
    /// VLAN link's name is taken.
    pub fn load_vlan_links(
        &mut self,
        netlink: &mut NetlinkSocket,
        ids: &[(VlanId, VlanProtocol)],
    ) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }

        let links = link::list(netlink).or_fail_with(|| "cannot list links".into())?;
        let mut lower = Some(self.link.clone());
        for (id, protocol) in ids {
            let parent_name = self.parent_name()?;
            let existing = lower
                .as_ref()
                .and_then(|lower| find_vlan_link(&links, lower, *id, *protocol))
                .cloned();

            let name = match &existing {
                Some(link) => link.name.parse()?,
                None => format_vlan_ifname(&parent_name, *id)?,
            };
            let same_name = links.iter().find(|link| link.name == name.as_str());
            if existing.is_none()
                && let Some(other) = same_name
            {
                return Err(Error::conflict(format!(
                    "`{name}` is {}, not VLAN {id} ({protocol}) of `{parent_name}`",
                    describe_link_kind(other, &links)
                ))
                .with_hint("rename that link, or delete it if nothing needs it"));
            }

            lower = existing.clone();
            self.vlans.push(NicVlan {
                name,
                id: *id,
                protocol: *protocol,
                existing_link: existing,
            });
        }
        Ok(())
    }
}

fn find_vlan_link<'l>(
    links: &'l [Link],
    lower: &Link,
    id: VlanId,
    protocol: VlanProtocol,
) -> Option<&'l Link> {
    links.iter().find(|link| {
        let is_on_lower = link.peer == Some(lower.index) && !link.peer_in_other_netns;
        is_on_lower && link.vlan == Some((id, protocol))
    })
}

/// Returns the name for a VLAN link that netpipe creates, such as `eth0.10`. A name that is too
/// long for the kernel is shortened with a hash.
pub fn format_vlan_ifname(parent: &IfName, id: VlanId) -> Result<IfName> {
    let full_name = format!("{parent}.{id}");
    if full_name.len() <= IfName::MAX_BYTES {
        return full_name.parse();
    }

    // At most 6 characters, a dot and 4 bytes of hash in hex fit the kernel's limit of 15.
    let prefix: String = parent.as_str().chars().take(6).collect();
    IfName::with_hash_suffix(&format!("{prefix}."), 4, &full_name)
}

fn describe_link_kind(link: &Link, links: &[Link]) -> String {
    let kind = link.kind.as_deref().unwrap_or("network interface");
    let Some((id, protocol)) = link.vlan else {
        return format!("a {kind}");
    };

    let lower = links.iter().find(|other| Some(other.index) == link.peer);
    let lower = lower
        .map_or_else(|| "another network interface".into(), |lower| format!("`{}`", lower.name));
    format!("VLAN {id} ({protocol}) of {lower}")
}

impl HostShimKernelState {
    /// Reads the kernel's state of a host shim. Fails if another program's link has the shim's
    /// name.
    pub fn read(netlink: &mut NetlinkSocket, shim: HostShim) -> Result<Self> {
        let error_message = || format!("cannot look up the link `{}`", shim.name);
        let existing = link::find(netlink, shim.name.as_str()).or_fail_with(error_message)?;
        let parent = link::find(netlink, shim.parent.as_str()).or_fail_with(error_message)?;
        let is_owned = |link: &Link| link.matches_mac_or_owner_mark(shim.mac, Some(&shim.mark));
        if existing.as_ref().is_some_and(|link| !is_owned(link)) {
            return Err(Error::conflict(format!(
                "link `{}` already exists, and is not managed by netpipe",
                shim.name
            ))
            .with_hint("rename it, or delete it if nothing needs it"));
        }

        let nic_addresses = list_nic_addresses(netlink, parent.as_ref())?;
        let is_too_small_for_ipv6 = parent.as_ref().is_some_and(|link| link.mtu < IPV6_MIN_MTU);
        let accept_ra = if is_too_small_for_ipv6 {
            None
        } else {
            sysctl::get("net/ipv6/conf/default/accept_ra")
        };

        // Compare the shim's parent by interface index: the NIC may have been renamed, and another
        // NIC may have its name now.
        let is_on_parent =
            |link: &Link| parent.as_ref().is_none_or(|parent| link.peer == Some(parent.index));
        let complete = existing
            .as_ref()
            .filter(|link| shim.is_link_marked_as_host_shim(link) && is_on_parent(link));
        let is_fully_configured = complete.is_some();
        let routes = match complete {
            None => Vec::new(),
            Some(link) => list_link_routes_without_gateway(netlink, link.index)?,
        };
        let has_ipv4 = nic_addresses.iter().any(IpNetwork::is_ipv4);
        let mut routed_ips = Vec::new();
        let mut ips_routed_without_source = Vec::new();
        for route in routes {
            let ip = route.destination.ip();
            if has_ipv4 && ip.is_ipv4() && route.source.is_none() {
                ips_routed_without_source.push(ip);
            } else {
                routed_ips.push(ip);
            }
        }

        Ok(Self {
            shim,
            existing_link: existing,
            nic_addresses,
            accept_ra,
            routed_ips,
            ips_routed_without_source,
            is_fully_configured,
        })
    }

    /// Returns whether the shim exists on its NIC and is fully set up. netpipe's alias on the link
    /// proves that the setup has finished, because the alias is set last.
    pub fn is_fully_configured(&self) -> bool {
        self.is_fully_configured
    }

    /// Returns the host's source address for reaching `ip`: an address in the same subnet, or else
    /// any address of the same family.
    pub fn source_address_for(&self, ip: IpAddr) -> Option<IpAddr> {
        let mut same_family =
            self.nic_addresses.iter().filter(|address| address.is_ipv4() == ip.is_ipv4());
        let same_subnet = same_family.clone().find(|address| address.contains(ip));
        same_subnet.or_else(|| same_family.next()).map(IpNetwork::ip)
    }
}

fn list_link_routes_without_gateway(
    netlink: &mut NetlinkSocket,
    index: u32,
) -> Result<Vec<route::Route>> {
    let mut routes =
        route::list_main_table(netlink).or_fail_with(|| "cannot read the host's routes".into())?;
    routes.retain(|route| route.link == index && route.gateway.is_none());
    Ok(routes)
}

/// Returns the host's addresses on a NIC, except IPv6 link-local addresses.
fn list_nic_addresses(netlink: &mut NetlinkSocket, nic: Option<&Link>) -> Result<Vec<IpNetwork>> {
    let addresses =
        addr::list(netlink).or_fail_with(|| "cannot read the host's addresses".into())?;
    let is_nic = |index: u32| nic.is_some_and(|nic| nic.index == index);
    let nic_addresses =
        addresses.iter().filter(|address| is_nic(address.link) && !address.is_ipv6_link_local());
    Ok(nic_addresses.map(|address| address.ip).collect())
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
        let shortened = name("enp0s31f6u1u2", 100);
        assert_eq!((shortened.as_str().len(), &shortened.as_str()[..7]), (15, "enp0s3."));
        assert_ne!(shortened, name("enp0s31f6u1u3", 100));
    }
}
