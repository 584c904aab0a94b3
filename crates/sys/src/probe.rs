//! Tests the abilities of the kernel in a network namespace that nobody else sees and that is
//! removed afterwards.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{IpVlanMode, LinkMessage, MacVlanMode, VlanProtocol};
use nix::errno::Errno;
use rtnetlink::{
    LinkBridge, LinkDummy, LinkGeneve, LinkGre, LinkGre6, LinkIpVlan, LinkMacVlan, LinkUnspec,
    LinkVeth, LinkVlan, LinkVxlan,
};

use crate::link;
use crate::netlink::{KernelResult, NetlinkSocket};
use crate::netns::Netns;
use crate::qdisc::{self, NETEM, Netem, TBF, Tbf};
use netpipe_base::{Context, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    Veth,
    Bridge,
    VlanFiltering,
    Macvlan,
    Ipvlan,
    Vlan,
    /// Service VLANs, to put VLANs in (IEEE 802.1ad).
    ServiceVlan,
    Dummy,
    Gre,
    Gretap,
    Ip6gretap,
    Vxlan,
    Geneve,
}

impl Feature {
    /// All of them. Those without which netpipe can do nothing come first.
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

    /// Its name, the kind of link (IFLA_INFO_KIND), the module it is in, and the option that
    /// kernels are built with.
    fn facts(self) -> [&'static str; 4] {
        match self {
            Self::Veth => ["veth", "veth", "veth", "CONFIG_VETH"],
            Self::Bridge => ["bridge", "bridge", "bridge", "CONFIG_BRIDGE"],
            Self::VlanFiltering => {
                let option = "CONFIG_BRIDGE_VLAN_FILTERING";
                ["vlan_filtering", "bridge", "bridge", option]
            }
            Self::Macvlan => ["macvlan", "macvlan", "macvlan", "CONFIG_MACVLAN"],
            Self::Ipvlan => ["ipvlan", "ipvlan", "ipvlan", "CONFIG_IPVLAN"],
            Self::Vlan => ["802.1Q", "vlan", "8021q", "CONFIG_VLAN_8021Q"],
            Self::ServiceVlan => ["802.1ad", "vlan", "8021q", "CONFIG_VLAN_8021Q"],
            Self::Dummy => ["dummy", "dummy", "dummy", "CONFIG_DUMMY"],
            Self::Gre => ["gre", "gre", "ip_gre", "CONFIG_NET_IPGRE"],
            Self::Gretap => ["gretap", "gretap", "ip_gre", "CONFIG_NET_IPGRE"],
            Self::Ip6gretap => ["ip6gretap", "ip6gretap", "ip6_gre", "CONFIG_IPV6_GRE"],
            Self::Vxlan => ["vxlan", "vxlan", "vxlan", "CONFIG_VXLAN"],
            Self::Geneve => ["geneve", "geneve", "geneve", "CONFIG_GENEVE"],
        }
    }

    pub fn name(self) -> &'static str {
        self.facts()[0]
    }

    pub fn kind(self) -> &'static str {
        self.facts()[1]
    }

    pub fn module(self) -> (&'static str, &'static str) {
        let [_, _, module, option] = self.facts();
        (module, option)
    }

    /// The link that shows whether it is there. Tunnels get an end: without one they
    /// would be the kernel's own fallback tunnel, which exists.
    fn message(self, parent: u32) -> LinkMessage {
        const END: Ipv4Addr = Ipv4Addr::LOCALHOST;
        match self {
            Self::Veth => LinkVeth::new(PROBE, "probe1").build(),
            Self::Bridge => LinkBridge::new(PROBE).build(),
            Self::VlanFiltering => LinkBridge::new(PROBE).vlan_filtering(true).build(),
            Self::Macvlan => LinkMacVlan::new(PROBE, parent, MacVlanMode::Bridge).build(),
            Self::Ipvlan => LinkIpVlan::new(PROBE, parent, IpVlanMode::L2).build(),
            Self::Vlan => LinkVlan::new(PROBE, parent, 2).build(),
            Self::ServiceVlan => LinkVlan::new(PROBE, parent, 2)
                .protocol(VlanProtocol::Ieee8021Ad)
                .build(),
            Self::Dummy => LinkDummy::new(PROBE).build(),
            Self::Gre => LinkGre::new(PROBE).remote(END).build(),
            Self::Gretap => LinkGre::new_gretap(PROBE).remote(END).build(),
            Self::Ip6gretap => LinkGre6::new_gretap6(PROBE)
                .remote(Ipv6Addr::LOCALHOST)
                .build(),
            Self::Vxlan => LinkVxlan::new(PROBE, 2).port(4789).build(),
            Self::Geneve => LinkGeneve::new(PROBE, 2).remote(END).build(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Discipline {
    Tbf,
    Netem,
}

impl Discipline {
    pub const ALL: [Self; 2] = [Self::Tbf, Self::Netem];

    pub fn kind(self) -> &'static str {
        match self {
            Self::Tbf => "tbf",
            Self::Netem => "netem",
        }
    }

    pub fn module(self) -> (&'static str, &'static str) {
        match self {
            Self::Tbf => ("sch_tbf", "CONFIG_NET_SCH_TBF"),
            Self::Netem => ("sch_netem", "CONFIG_NET_SCH_NETEM"),
        }
    }
}

const PROBE: &str = "probe0";
const PARENT: &str = "parent0";

#[derive(Debug)]
pub struct Scratch {
    netlink: NetlinkSocket,
    parent: u32,
}

impl Scratch {
    /// Enters a namespace from [`crate::netns::create`].
    pub fn open(namespace: OwnedFd) -> Result<Self> {
        let namespace = Netns::from_fd(namespace, "the scratch namespace")?;
        let netlink = namespace.run(NetlinkSocket::open)?;
        let mut netlink =
            netlink.or_failed(|| "cannot open netlink in a scratch namespace".into())?;
        // Links on top of another link need one; if this fails, so will they.
        let made = create(&mut netlink, LinkVeth::new(PARENT, "parent1").build());
        let parent = made.and_then(|()| link::index(&mut netlink, PARENT));
        let parent = parent.unwrap_or_default();
        Ok(Self { netlink, parent })
    }

    /// Makes such a link, looks at it, and deletes it.
    ///
    /// # Errors
    /// The kernel's refusal: EOPNOTSUPP if it does not know the kind, or ignored what
    /// was asked for.
    pub fn attempt(&mut self, feature: Feature) -> KernelResult<()> {
        create(&mut self.netlink, feature.message(self.parent))?;
        let probe = || LinkUnspec::new_with_name(PROBE).build();
        let seen = match feature {
            // A kernel without it takes the wish and does nothing (`br_changelink` in
            // net/bridge/br_netlink.c).
            Feature::VlanFiltering => link::find(&mut self.netlink, PROBE).and_then(|made| {
                let filters = made.is_some_and(|made| made.vlan_filtering);
                filters
                    .then_some(())
                    .ok_or_else(|| Errno::EOPNOTSUPP.into())
            }),
            _ => Ok(()),
        };
        self.netlink
            .change(&RouteNetlinkMessage::DelLink(probe()), 0)
            .and(seen)
    }

    /// Gives a link such a discipline; it ends with the namespace.
    ///
    /// # Errors
    /// The kernel's refusal: ENOENT if it does not know the kind (`qdisc_create` in
    /// net/sched/sch_api.c).
    pub fn attempt_discipline(&mut self, discipline: Discipline) -> KernelResult<()> {
        match discipline {
            Discipline::Tbf => {
                let tbf = Tbf {
                    rate: 1_000_000,
                    burst: 10_000,
                    limit: 60_000,
                };
                qdisc::set_tbf(&mut self.netlink, self.parent, false, &tbf)?;
                qdisc::delete_root(&mut self.netlink, self.parent, TBF).map(drop)
            }
            Discipline::Netem => {
                let netem = Netem {
                    limit: 1000,
                    ..Netem::default()
                };
                qdisc::set_netem(&mut self.netlink, self.parent, &netem)?;
                qdisc::delete_root(&mut self.netlink, self.parent, NETEM).map(drop)
            }
        }
    }
}

fn create(netlink: &mut NetlinkSocket, message: LinkMessage) -> KernelResult<()> {
    netlink.create(&RouteNetlinkMessage::NewLink(message))
}
