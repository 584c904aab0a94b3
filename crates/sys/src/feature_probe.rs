//! Finds out which kinds of link and queueing discipline the kernel supports, by trying them.
//!
//! The kernel's version does not tell, because each feature can be left out of a build. The tests run
//! in a private network namespace. Their links go with it, which costs the caller no wait.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVeth, IpVlanMode, LinkMessage, MacVlanMode, VlanProtocol,
};
use nix::errno::Errno;
use rtnetlink::{
    LinkBridge, LinkDummy, LinkGeneve, LinkGre, LinkGre6, LinkIpVlan, LinkMacVlan,
    LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVlan, LinkVxlan,
};

use crate::link;
use crate::netlink::{KernelResult, NetlinkSocket};
use crate::netns::Netns;
use crate::qdisc::{self, NETEM_HANDLE, Netem, TBF_HANDLE, Tbf};
use netpipe_base::{Result, ResultExt};

const PARENT_LINK_NAME: &str = "parent0";
const PARENT_PEER_NAME: &str = "parent1";

/// An interface index that no link has.
const NO_LINK: u32 = 0;

#[derive(Debug)]
pub struct ScratchNetns {
    netlink: NetlinkSocket,
    /// The index of the veth that is the parent of test links, or `NO_LINK` if it could not be
    /// created.
    parent: u32,
    /// The index of its peer, the parent of the ipvlan: no link can have both macvlans and ipvlans.
    ipvlan_parent: u32,
}

impl ScratchNetns {
    /// Prepares a namespace from [`crate::netns::create_unnamed`] for feature tests: opens a
    /// netlink socket in it, and creates a parent link.
    pub fn open(namespace: OwnedFd) -> Result<Self> {
        let namespace = Netns::from_fd(namespace, "the scratch namespace")?;
        // A netlink socket stays in the namespace in which it was opened, so the tests need not
        // enter that namespace again.
        let netlink = namespace.run_inside(NetlinkSocket::open)?;
        let mut netlink = netlink
            .or_fail_with(|| "cannot open a netlink socket in a scratch namespace".into())?;

        // Macvlan, ipvlan and VLAN links need a parent link. If creating the parent fails, their
        // tests will fail too.
        let _ =
            create_link(&mut netlink, build_veth_pair_message(PARENT_LINK_NAME, PARENT_PEER_NAME));
        let [parent, ipvlan_parent] = [PARENT_LINK_NAME, PARENT_PEER_NAME]
            .map(|name| link::require_index_by_name(&mut netlink, name).unwrap_or(NO_LINK));
        Ok(Self { netlink, parent, ipvlan_parent })
    }

    /// Creates a link that needs `feature`. Each feature can be tried once.
    ///
    /// # Errors
    /// The kernel's error. It is EOPNOTSUPP if the kernel does not know the link kind, or ignored
    /// the VLAN filtering option.
    pub fn try_create_test_link(&mut self, feature: KernelLinkFeature) -> KernelResult<()> {
        let name = format!("probe{}", feature as u8);
        let parent = match feature {
            KernelLinkFeature::Ipvlan => self.ipvlan_parent,
            _ => self.parent,
        };
        create_link(&mut self.netlink, feature.build_test_link_message(&name, parent))?;

        match feature {
            KernelLinkFeature::VlanFiltering => self.verify_link_filters_vlans(&name),
            _ => Ok(()),
        }
    }

    /// Reads the VLAN filtering option back, because a kernel without VLAN filtering accepts the
    /// option and ignores it (`br_changelink` in net/bridge/br_netlink.c).
    fn verify_link_filters_vlans(&mut self, name: &str) -> KernelResult<()> {
        match link::find(&mut self.netlink, name)? {
            Some(link) if link.vlan_filtering => Ok(()),
            _ => Err(Errno::EOPNOTSUPP.into()),
        }
    }

    /// Adds a queueing discipline of this kind to the parent link, and deletes it again.
    ///
    /// # Errors
    /// The kernel's error. It is ENOENT if the kernel does not know the qdisc kind (`qdisc_create`
    /// in net/sched/sch_api.c).
    pub fn try_add_test_qdisc(&mut self, discipline: QdiscKind) -> KernelResult<()> {
        match discipline {
            QdiscKind::Tbf => {
                // The numbers are arbitrary, because no traffic passes through this qdisc.
                let tbf = Tbf { rate: 1_000_000, burst: 10_000, limit: 60_000 };
                let is_under_netem = false;
                qdisc::set_tbf(&mut self.netlink, self.parent, is_under_netem, &tbf)?;
                qdisc::delete_root(&mut self.netlink, self.parent, TBF_HANDLE).map(drop)
            }
            QdiscKind::Netem => {
                let netem = Netem { limit: 1000, ..Netem::default() };
                qdisc::set_netem(&mut self.netlink, self.parent, &netem)?;
                qdisc::delete_root(&mut self.netlink, self.parent, NETEM_HANDLE).map(drop)
            }
        }
    }
}

fn build_veth_pair_message(name: &str, peer_name: &str) -> LinkMessage {
    let mut peer = LinkUnspec::new_with_name(peer_name).build();
    peer.attributes.extend(link::ONE_QUEUE);
    let mut message = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
        .name(name)
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))
        .build();
    message.attributes.extend(link::ONE_QUEUE);
    message
}

fn create_link(netlink: &mut NetlinkSocket, message: LinkMessage) -> KernelResult<()> {
    netlink.create_object(&RouteNetlinkMessage::NewLink(message))
}

struct FeatureNames {
    name: &'static str,
    /// The link's `IFLA_INFO_KIND`.
    link_kind: &'static str,
    module: &'static str,
    kconfig: &'static str,
}

/// A kind of link, or an option of one, that a kernel may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelLinkFeature {
    Veth,
    Bridge,
    VlanFiltering,
    Macvlan,
    Ipvlan,
    Vlan,
    /// Service VLANs (IEEE 802.1ad, QinQ), which carry other VLANs.
    ServiceVlan,
    Dummy,
    Gre,
    Gretap,
    Ip6gretap,
    Vxlan,
    Geneve,
}

impl KernelLinkFeature {
    /// All link features, starting with the ones that netpipe cannot work without.
    pub const ALL: [Self; 13] = [
        Self::Veth,
        Self::Bridge,
        Self::VlanFiltering,
        Self::Macvlan,
        Self::Ipvlan,
        Self::Vlan,
        Self::ServiceVlan,
        Self::Dummy,
        Self::Gre,
        Self::Gretap,
        Self::Ip6gretap,
        Self::Vxlan,
        Self::Geneve,
    ];

    fn names(self) -> FeatureNames {
        let feature_names =
            |name, link_kind, module, kconfig| FeatureNames { name, link_kind, module, kconfig };
        match self {
            Self::Veth => feature_names("veth", "veth", "veth", "CONFIG_VETH"),
            Self::Bridge => feature_names("bridge", "bridge", "bridge", "CONFIG_BRIDGE"),
            Self::VlanFiltering => {
                let kconfig = "CONFIG_BRIDGE_VLAN_FILTERING";
                feature_names("vlan_filtering", "bridge", "bridge", kconfig)
            }
            Self::Macvlan => feature_names("macvlan", "macvlan", "macvlan", "CONFIG_MACVLAN"),
            Self::Ipvlan => feature_names("ipvlan", "ipvlan", "ipvlan", "CONFIG_IPVLAN"),
            Self::Vlan => feature_names("802.1Q", "vlan", "8021q", "CONFIG_VLAN_8021Q"),
            Self::ServiceVlan => feature_names("802.1ad", "vlan", "8021q", "CONFIG_VLAN_8021Q"),
            Self::Dummy => feature_names("dummy", "dummy", "dummy", "CONFIG_DUMMY"),
            Self::Gre => feature_names("gre", "gre", "ip_gre", "CONFIG_NET_IPGRE"),
            Self::Gretap => feature_names("gretap", "gretap", "ip_gre", "CONFIG_NET_IPGRE"),
            Self::Ip6gretap => {
                feature_names("ip6gretap", "ip6gretap", "ip6_gre", "CONFIG_IPV6_GRE")
            }
            Self::Vxlan => feature_names("vxlan", "vxlan", "vxlan", "CONFIG_VXLAN"),
            Self::Geneve => feature_names("geneve", "geneve", "geneve", "CONFIG_GENEVE"),
        }
    }

    pub fn name(self) -> &'static str {
        self.names().name
    }

    pub fn link_kind(self) -> &'static str {
        self.names().link_kind
    }

    /// Returns the kernel module and the kernel configuration option that provide the feature.
    pub fn module_and_kconfig(self) -> (&'static str, &'static str) {
        let names = self.names();
        (names.module, names.kconfig)
    }

    /// Builds the request for a link that tests this feature. GRE tunnels get a remote address,
    /// because without one they could collide with the kernel's fallback tunnel. Geneve always
    /// requires one.
    fn build_test_link_message(self, name: &str, parent: u32) -> LinkMessage {
        const DUMMY_TUNNEL_REMOTE: Ipv4Addr = Ipv4Addr::LOCALHOST;
        const TEST_VLAN_ID: u16 = 2;
        const TEST_VNI: u32 = 2;
        const VXLAN_PORT: u16 = 4789;

        match self {
            Self::Veth => build_veth_pair_message(name, "peer0"),
            Self::Bridge => LinkBridge::new(name).build(),
            Self::VlanFiltering => LinkBridge::new(name).vlan_filtering(true).build(),
            Self::Macvlan => LinkMacVlan::new(name, parent, MacVlanMode::Bridge).build(),
            Self::Ipvlan => LinkIpVlan::new(name, parent, IpVlanMode::L2).build(),
            Self::Vlan => LinkVlan::new(name, parent, TEST_VLAN_ID).build(),
            Self::ServiceVlan => {
                LinkVlan::new(name, parent, TEST_VLAN_ID).protocol(VlanProtocol::Ieee8021Ad).build()
            }
            Self::Dummy => LinkDummy::new(name).build(),
            Self::Gre => LinkGre::new(name).remote(DUMMY_TUNNEL_REMOTE).build(),
            Self::Gretap => LinkGre::new_gretap(name).remote(DUMMY_TUNNEL_REMOTE).build(),
            Self::Ip6gretap => LinkGre6::new_gretap6(name).remote(Ipv6Addr::LOCALHOST).build(),
            Self::Vxlan => LinkVxlan::new(name, TEST_VNI).port(VXLAN_PORT).build(),
            Self::Geneve => LinkGeneve::new(name, TEST_VNI).remote(DUMMY_TUNNEL_REMOTE).build(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QdiscKind {
    Tbf,
    Netem,
}

impl QdiscKind {
    pub const ALL: [Self; 2] = [Self::Tbf, Self::Netem];

    pub fn tc_name(self) -> &'static str {
        match self {
            Self::Tbf => "tbf",
            Self::Netem => "netem",
        }
    }

    pub fn module_and_kconfig(self) -> (&'static str, &'static str) {
        match self {
            Self::Tbf => ("sch_tbf", "CONFIG_NET_SCH_TBF"),
            Self::Netem => ("sch_netem", "CONFIG_NET_SCH_NETEM"),
        }
    }
}
