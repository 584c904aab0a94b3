//! Finds a tenant's router, and reads what it has.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::Path;

use netpipe_base::{ErrorKind, Result, ResultExt as _};
use netpipe_spec::{IfName, Mac, NETNS_DIR, TunnelEncapParams};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::route::fwmark_route;
use netpipe_sys::route::static_route::{self, StaticRoute};
use netpipe_sys::{fdb, neigh, tunnel};

/// The router of a routed network, as an attachment needs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterAttachPoint {
    pub netns: String,
    /// The network's gateways.
    pub addresses: Vec<IpAddr>,
    /// The router's bridge, if the network is of layer 2.
    pub bridge: Option<IfName>,
    /// The MTU of the fabric, or of a narrow default route.
    pub mtu: Option<u32>,
}

#[derive(Debug)]
pub struct RouterNetnsHandle {
    pub netns: Netns,
    pub netlink: NetlinkSocket,
}

/// The links of a router, with their addresses and its static routes.
#[derive(Debug, Default)]
pub struct RouterNetlinkDump {
    pub links: HashMap<u32, Link>,
    pub addresses: Vec<InterfaceAddress>,
    pub routes: BTreeSet<StaticRoute<u32>>,
    /// The settings of its tunnels, by their indices.
    pub encaps: HashMap<u32, TunnelEncapParams>,
    pub fdb: Vec<(u32, Mac, IpAddr)>,
    pub neighbours: Vec<(u32, IpAddr, Mac)>,
    /// The routes for packets with a mark.
    pub marked: Vec<(u32, StaticRoute<u32>)>,
}

impl RouterNetlinkDump {
    pub fn link_by_name(&self, name: &IfName) -> Option<&Link> {
        self.links.values().find(|link| link.name == name.as_str())
    }
}

/// The namespace of this name; none if it is missing, or its file is left from a crash.
///
/// An engine may call netpipe in a mount namespace that later mounts do not reach, so the first process's
/// is asked too.
pub fn open_named_netns_if_exists(name: &str) -> Result<Option<Netns>> {
    let path = Path::new(NETNS_DIR).join(name);
    match Netns::open(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Usage) => {
            Ok(Netns::open(Path::new(&format!("/proc/1/root{}", path.display()))).ok())
        }
        found => found.map(Some),
    }
}

impl RouterNetnsHandle {
    pub fn open(name: &str) -> Result<Option<Self>> {
        let Some(netns) = open_named_netns_if_exists(name)? else {
            return Ok(None);
        };
        let netlink = netns.run_inside(NetlinkSocket::open)?;
        let netlink = netlink.or_fail_with(|| format!("cannot open netlink in `{name}`"))?;
        Ok(Some(Self { netns, netlink }))
    }

    /// One link with its bridge, addresses and routes; none if it cannot be read.
    pub fn read_link_snapshot(&mut self, index: u32) -> Option<RouterNetlinkDump> {
        let mut get = |at| Some((at, link::get_by_index(&mut self.netlink, at).ok()??));
        let own = get(index)?;
        Some(RouterNetlinkDump {
            links: HashMap::from_iter(own.1.master.and_then(get).into_iter().chain([own])),
            addresses: addr::list_on_link(&mut self.netlink, index).ok()?,
            routes: BTreeSet::from_iter(
                static_route::list_on_link(&mut self.netlink, Some(index)).ok()?,
            ),
            ..RouterNetlinkDump::default()
        })
    }

    pub fn read_snapshot(&mut self) -> Result<RouterNetlinkDump> {
        let cannot = || "cannot read the router".to_owned();
        let links = link::list(&mut self.netlink)
            .or_fail_with(cannot)?
            .into_iter();
        let mut all = RouterNetlinkDump {
            links: links.map(|link| (link.index, link)).collect(),
            addresses: addr::list(&mut self.netlink).or_fail_with(cannot)?,
            routes: BTreeSet::from_iter(
                static_route::list_proto_static(&mut self.netlink).or_fail_with(cannot)?,
            ),
            ..RouterNetlinkDump::default()
        };
        let is_tunnel =
            |link: &Link| !matches!(link.kind.as_deref(), None | Some("veth" | "bridge"));
        if all.links.values().any(is_tunnel) {
            let tunnels = tunnel::list(&mut self.netlink)
                .or_fail_with(cannot)?
                .into_iter();
            all.encaps = tunnels.map(|one| (one.link.index, one.encap)).collect();
            all.fdb = fdb::list_permanent_vxlan_entries(&mut self.netlink).or_fail_with(cannot)?;
            all.marked = fwmark_route::list(&mut self.netlink).or_fail_with(cannot)?;
        }
        all.neighbours = neigh::list_permanent(&mut self.netlink).or_fail_with(cannot)?;
        Ok(all)
    }
}
