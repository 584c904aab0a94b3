//! A fabric's hub in a namespace without a name, in which hosts try out another transport.
//!
//! Nothing but this process refers to the namespace, so even a killed trial leaves nothing behind.

use std::collections::BTreeSet;

use crate::{overlay, router};
use netpipe_base::{Result, ResultExt as _};
use netpipe_plan::RouterStep;
use netpipe_plan::router::{DesiredOverlayLink, NetnsConfigObject, names};
use netpipe_spec::{HexBytes32, IfName};
use netpipe_sys::link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::wireguard::{self, KernelWireguardPeer};

pub struct TrialHub {
    netns: Netns,
    netlink: NetlinkSocket,
    tunnels: Vec<IfName>,
}

impl TrialHub {
    pub fn create(
        tunnels: &[DesiredOverlayLink],
        objects: &BTreeSet<NetnsConfigObject>,
    ) -> Result<Self> {
        let failure = || "cannot open a netlink socket".to_owned();
        let netns = Netns::from_fd(netns::create_unnamed()?, "a trial")?;
        let mut host = NetlinkSocket::open().or_fail_with(failure)?;
        let mut hub = Self {
            netlink: netns.run_inside(NetlinkSocket::open)?.or_fail_with(failure)?,
            netns,
            tunnels: Vec::new(),
        };

        // New links copy the namespace's sysctls, so those come first.
        hub.apply_link_and_route_config_in_netns(
            objects.iter().filter(|object| object.is_global_sysctl()),
        )?;
        for tunnel in tunnels {
            let underlay = match tunnel.underlay_netns {
                Some(_) => &mut hub.netlink,
                None => &mut host,
            };
            overlay::create_tunnel_or_wireguard_link(underlay, tunnel, &hub.netns)
                .map_err(|error| overlay::tunnel_creation_error(tunnel, error))?;
            hub.tunnels.push(tunnel.name.clone());
        }
        hub.apply_link_and_route_config_in_netns(
            objects.iter().filter(|object| !object.is_global_sysctl()),
        )?;
        Ok(hub)
    }

    fn apply_link_and_route_config_in_netns<'o>(
        &mut self,
        mut objects: impl Iterator<Item = &'o NetnsConfigObject> + Send,
    ) -> Result<()> {
        let netlink = &mut self.netlink;
        self.netns.run_inside(|| {
            objects.try_for_each(|object| {
                let step = RouterStep::Add(object.clone());
                router::apply_step_in_current_netns(netlink, &step, None).map(drop)
            })
        })?
    }

    pub fn configure_wireguard(
        &self,
        private_key: HexBytes32,
        port: u16,
        peers: &[KernelWireguardPeer],
    ) -> Result<()> {
        let link = names::wireguard_ifname();
        self.netns
            .run_inside(|| wireguard::configure_device(&link, private_key, port, &[], peers))?
            .or_fail_with(|| format!("cannot use UDP port {port} for WireGuard"))
    }

    pub fn netns(&self) -> &Netns {
        &self.netns
    }
}

impl Drop for TrialHub {
    /// The kernel removes a namespace's links only after a delay, and the real tunnels need their
    /// ports and keys at once.
    fn drop(&mut self) {
        for tunnel in self.tunnels.iter().rev() {
            let _ = link::delete(&mut self.netlink, tunnel);
        }
    }
}
