//! Opens a tenant's router, and reads its links, addresses and routes.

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

/// The router of a routed network, as the attach point of an attachment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterAttachPoint {
    pub netns: String,
    /// The network's gateways.
    pub addresses: Vec<IpAddr>,
    /// The bridge inside the router, if the network is a layer 2 network.
    pub bridge: Option<IfName>,
    /// The MTU limit in bytes that the fabric or a default route with a low MTU imposes, or `None`
    /// if there is no limit.
    pub mtu: Option<u32>,
}

#[derive(Debug)]
pub struct RouterNetnsHandle {
    pub netns: Netns,
    pub netlink: NetlinkSocket,
}

/// A snapshot of a router: its links, their addresses, and its static routes.
#[derive(Debug, Default)]
pub struct RouterNetlinkDump {
    pub links: HashMap<u32, Link>,
    pub addresses: Vec<InterfaceAddress>,
    pub routes: BTreeSet<StaticRoute<u32>>,
    /// The encapsulation settings of the router's tunnels, by interface index.
    pub encaps: HashMap<u32, TunnelEncapParams>,
    /// The permanent VXLAN forwarding entries: interface index, MAC and remote host.
    pub fdb: Vec<(u32, Mac, IpAddr)>,
    /// The permanent neighbour entries: interface index, address and MAC.
    pub neighbours: Vec<(u32, IpAddr, Mac)>,
    /// The routes for packets with a firewall mark, each with its mark. Read only if the router has
    /// a tunnel.
    pub marked: Vec<(u32, StaticRoute<u32>)>,
}

impl RouterNetlinkDump {
    pub fn link_by_name(&self, name: &IfName) -> Option<&Link> {
        self.links.values().find(|link| link.name == name.as_str())
    }
}

/// Opens the named network namespace. Returns `None` if it is missing, or if only its file is left
/// after a crash.
///
/// Also looks in PID 1's mount namespace, because an engine may run netpipe in a mount namespace
/// that does not see later mounts.
pub fn open_named_netns_if_exists(name: &str) -> Result<Option<Netns>> {
    let path = Path::new(NETNS_DIR).join(name);
    match Netns::open(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Usage) => {
            Ok(Netns::open(Path::new(&format!("/proc/1/root{}", path.display()))).ok())
        }
        result => result.map(Some),
    }
}

impl RouterNetnsHandle {
    /// Opens the namespace `name`. Returns `None` if it does not exist.
    pub fn open(name: &str) -> Result<Option<Self>> {
        let Some(netns) = open_named_netns_if_exists(name)? else {
            return Ok(None);
        };
        let netlink = netns.run_inside(NetlinkSocket::open)?;
        let netlink =
            netlink.or_fail_with(|| format!("cannot open a netlink socket in `{name}`"))?;
        Ok(Some(Self { netns, netlink }))
    }

    /// Reads one link with its bridge, addresses and routes, which is cheaper than dumping the
    /// router. Returns `None` if that fails.
    pub fn read_link_snapshot(&mut self, index: u32) -> Option<RouterNetlinkDump> {
        let link = link::get_by_index(&mut self.netlink, index).ok()??;
        let mut links = HashMap::new();
        if let Some(master) = link.master
            && let Ok(Some(bridge)) = link::get_by_index(&mut self.netlink, master)
        {
            links.insert(master, bridge);
        }
        links.insert(index, link);

        Some(RouterNetlinkDump {
            links,
            addresses: addr::list_on_link(&mut self.netlink, index).ok()?,
            routes: BTreeSet::from_iter(
                static_route::list_on_link(&mut self.netlink, Some(index)).ok()?,
            ),
            ..RouterNetlinkDump::default()
        })
    }

    pub fn read_snapshot(&mut self) -> Result<RouterNetlinkDump> {
        let error_message = || "cannot read the router".to_owned();
        let links = link::list(&mut self.netlink).or_fail_with(error_message)?.into_iter();
        let mut dump = RouterNetlinkDump {
            links: links.map(|link| (link.index, link)).collect(),
            addresses: addr::list(&mut self.netlink).or_fail_with(error_message)?,
            routes: BTreeSet::from_iter(
                static_route::list_proto_static(&mut self.netlink).or_fail_with(error_message)?,
            ),
            ..RouterNetlinkDump::default()
        };

        // Apart from tunnels, a router has only its loopback, veth ends and bridges. The three
        // dumps below are needed only if it has a tunnel.
        let is_tunnel =
            |link: &Link| !matches!(link.kind.as_deref(), None | Some("veth" | "bridge"));
        if dump.links.values().any(is_tunnel) {
            let tunnels = tunnel::list(&mut self.netlink).or_fail_with(error_message)?.into_iter();
            dump.encaps = tunnels.map(|tunnel| (tunnel.link.index, tunnel.encap)).collect();
            dump.fdb =
                fdb::list_permanent_vxlan_entries(&mut self.netlink).or_fail_with(error_message)?;
            dump.marked = fwmark_route::list(&mut self.netlink).or_fail_with(error_message)?;
        }

        dump.neighbours = neigh::list_permanent(&mut self.netlink).or_fail_with(error_message)?;
        Ok(dump)
    }
}
