//! Decides which of the host's links have an IPv6 link-local address.
//!
//! The kernel gives every link one, at which a container on the segment would reach the host's
//! servers. So netpipe's bridges, VLAN links and host ends of veths have one only while they have
//! another address. They need it then, because neighbour discovery for routed packets is sent from it.

use std::net::{IpAddr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::router::{NetnsConfigObject, names};
use crate::step::created_link::OVS_BRIDGE_GROUP;
use crate::step::nic_subinterface_step::NicSubinterfaceStep;
use crate::{HostIpConfigStep, NetnsSide, RouterStep, RouterStepNetns, Step};
use netpipe_lookup::attach_point::is_mark_of_netpipe_created_bridge;
use netpipe_registry::nic_link::auto_vlan_owner_mark;
use netpipe_spec::{IPV6_MIN_MTU, IfName, Mac, OWNER_MARK_PREFIX};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::Link;
use netpipe_sys::link::addr_gen::AddrGenMode;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkLocalChange {
    /// Delete these addresses, and let the kernel generate no more.
    Remove(Vec<IpNetwork>),
    /// Add this address, and give the link the host's default mode.
    Add(IpNetwork),
}

/// Returns whether netpipe decides about the link-local address of `link`.
pub fn is_managed(link: &Link) -> bool {
    let Some(mark) = link.alias.as_deref() else {
        return link.group == OVS_BRIDGE_GROUP;
    };
    let matches_name = |pattern: &str| link.name.starts_with(pattern.trim_end_matches('*'));
    match link.kind.as_deref() {
        Some("bridge") => is_mark_of_netpipe_created_bridge(mark),
        Some("vlan") => is_auto_vlan_owner_mark(mark),
        Some("veth") => {
            is_own_veth(link)
                && link.peer_in_other_netns
                && !matches_name(names::UPLINK_IFNAME_PATTERN)
                && !matches_name(names::HOST_MEMBER_IFNAME_PATTERN)
        }
        _ => false,
    }
}

pub fn is_own_veth(link: &Link) -> bool {
    let mark = link.alias.as_deref().unwrap_or_default();
    link.kind.as_deref() == Some("veth") && mark.starts_with(OWNER_MARK_PREFIX)
}

fn is_auto_vlan_owner_mark(mark: &str) -> bool {
    mark.starts_with(&auto_vlan_owner_mark(None))
}

/// Plans the change for a managed link with these `addresses`. A link-local address that somebody
/// has added, such as the gateway `fe80::1`, counts as an address and stays.
pub fn plan_change(
    link: &Link,
    addresses: &[InterfaceAddress],
    default_mode: AddrGenMode,
) -> Option<LinkLocalChange> {
    if !link.ipv6 {
        return None;
    }

    let mode = link.addr_gen_mode;
    if mode != AddrGenMode::NONE {
        let ips = addresses.iter().map(|address| address.ip);
        let has_no_other =
            addresses.iter().all(|address| may_be_kernel_generated_link_local(address, mode));
        return has_no_other.then(|| LinkLocalChange::Remove(ips.collect()));
    }

    let has_link_local = addresses.iter().any(InterfaceAddress::is_ipv6_link_local);
    if addresses.is_empty() || has_link_local || default_mode == AddrGenMode::NONE {
        return None;
    }
    Some(LinkLocalChange::Add(derive_link_local(link.mac?)))
}

/// Returns whether `address` may be the kernel's own. The link's MAC may have changed since, so only
/// the form of the address is checked.
fn may_be_kernel_generated_link_local(address: &InterfaceAddress, mode: AddrGenMode) -> bool {
    let IpAddr::V6(ip) = address.ip.ip() else {
        return false;
    };
    let has_eui64_form = ip.octets()[11..13] == [0xff, 0xfe];
    let looks_random = mode != AddrGenMode::EUI64 && ip.octets()[8..12] != [0; 4];
    address.is_ipv6_link_local() && (has_eui64_form || looks_random)
}

/// Derives the link-local address from a MAC (RFC 4291 appendix A).
fn derive_link_local(Mac(mac): Mac) -> IpNetwork {
    let mut octets = [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xfe, 0, 0, 0];
    octets[8..11].copy_from_slice(&mac[..3]);
    octets[13..].copy_from_slice(&mac[3..]);
    octets[8] ^= 0x02;
    names::build_ip_network(Ipv6Addr::from(octets).into(), 64)
}

/// Returns the name of the host link to which `step` adds an address.
pub fn find_link_gaining_address(step: &Step) -> Option<&IfName> {
    match step {
        Step::AddAddress { side, dev, .. } => (*side == NetnsSide::Host).then_some(dev),
        Step::Lan(HostIpConfigStep::AddAddress { dev, .. }) => Some(dev),
        Step::Router(RouterStepNetns::Host, step) => match &**step {
            RouterStep::Add(NetnsConfigObject::Address(dev, _)) => Some(dev),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the name of the host link that may need another state after `step`.
pub fn find_host_link_affected_by_step(step: &Step) -> Option<&str> {
    // A NIC's link-local address looks like the bridge's own, but shows that the host uses the bridge.
    if let Step::Lan(HostIpConfigStep::AddAddress { address, .. }) = step
        && address.is_ipv6_link_local()
    {
        return None;
    }
    if let Some(name) = find_link_gaining_address(step) {
        return Some(name.as_str());
    }
    let name = match step {
        Step::DelAddress { side, dev, .. } => (*side == NetnsSide::Host).then_some(dev)?,
        Step::Lan(HostIpConfigStep::DelAddress { dev, .. }) => dev,
        Step::Router(RouterStepNetns::Host, step) => match &**step {
            RouterStep::Del(NetnsConfigObject::Address(dev, _)) => dev,
            _ => return None,
        },
        // `bridge add` marks its bridge after it has added the addresses.
        Step::SetAlias { name, alias, .. } if is_mark_of_netpipe_created_bridge(alias) => name,
        Step::Nic(NicSubinterfaceStep::Mark { name, mark, .. })
            if is_mark_of_netpipe_created_bridge(mark) || is_auto_vlan_owner_mark(mark) =>
        {
            name
        }
        // A link whose MTU allows IPv6 again has the host's default settings. Where the kernel has
        // raised the MTU by itself, the step for `accept_ra` is the only sign of that.
        Step::SetMtu { side: NetnsSide::Host, name, before, .. } if *before < IPV6_MIN_MTU => name,
        Step::SetSysctl { side: NetnsSide::Host, setting, .. } => {
            let rest = setting.key.strip_prefix("net/ipv6/conf/")?;
            return rest.strip_suffix("/accept_ra");
        }
        _ => return None,
    };
    Some(name.as_str())
}

#[cfg(test)]
mod tests {
    use super::{AddrGenMode, InterfaceAddress, Link, LinkLocalChange, Mac, plan_change};

    const GENERATED: &str = "fe80::11:22ff:fe33:4455/64";

    fn plan(mode: AddrGenMode, ips: &[&str]) -> Option<LinkLocalChange> {
        let link = Link {
            ipv6: true,
            addr_gen_mode: mode,
            mac: Some(Mac([0x02, 0x11, 0x22, 0x33, 0x44, 0x55])),
            ..Link::default()
        };
        let addresses = ips.iter().map(|ip| InterfaceAddress {
            link: 1,
            ip: ip.parse().unwrap(),
            tentative: false,
            duplicate: false,
            prefix_route: true,
            link_scope: false,
            temporary: false,
            lifetimes: (u32::MAX, u32::MAX),
        });
        plan_change(&link, &Vec::from_iter(addresses), AddrGenMode::EUI64)
    }

    #[test]
    fn only_the_kernels_address_is_removed_and_only_if_it_is_alone() {
        let removal = |ip: &str| Some(LinkLocalChange::Remove(vec![ip.parse().unwrap()]));
        let random = "fe80::8d3a:17c2:55e0:9b41/64";

        assert_eq!(plan(AddrGenMode::EUI64, &[GENERATED]), removal(GENERATED));
        assert_eq!(plan(AddrGenMode::RANDOM, &[random]), removal(random));
        for other in ["10.0.0.1/24", "fd00::1/64", "fe80::1/64"] {
            assert_eq!(plan(AddrGenMode::EUI64, &[GENERATED, other]), None);
            assert_eq!(plan(AddrGenMode::RANDOM, &[random, other]), None);
        }
    }

    #[test]
    fn a_link_with_another_address_gets_one() {
        let addition = Some(LinkLocalChange::Add(GENERATED.parse().unwrap()));

        assert_eq!(plan(AddrGenMode::NONE, &["fd00::1/64"]), addition);
        assert_eq!(plan(AddrGenMode::NONE, &[]), None);
        assert_eq!(plan(AddrGenMode::NONE, &["fd00::1/64", "fe80::1/64"]), None);
    }
}
