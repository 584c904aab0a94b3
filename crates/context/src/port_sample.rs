//! Remembers which ports of a Linux bridge determine its MTU, so that repairing each of its many
//! containers needs no list of them all. The remembered ports are read afresh each time, so only a
//! card or tunnel that has joined since can be missed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};

use crate::links::has_owner_mark;
use netpipe_base::lock_ignoring_poison;
use netpipe_registry::tunnel::is_tunnel_owner_mark;
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};

/// The samples of bridges, by interface index. Clones share them.
#[derive(Clone, Default)]
pub struct BridgePortSamples(Arc<Mutex<BTreeMap<u32, PortSample>>>);

static SHARED: OnceLock<BridgePortSamples> = OnceLock::new();

struct PortSample {
    bridge_mtu: u32,
    /// Whether the bridge had the MTU of its narrowest port.
    follows_ports: bool,
    cards_and_tunnels: Vec<u32>,
    /// The index and MTU of each other port, with the narrowest last.
    veths: Vec<(u32, u32)>,
}

impl BridgePortSamples {
    /// Clears the process's samples, and lets all later contexts share them. The caller must call this
    /// again whenever a card joins a bridge or grows.
    pub fn reset_and_share_process_port_samples() {
        SHARED.get_or_init(Self::default).clear();
    }

    pub(crate) fn get_shared_port_samples_or_new() -> Self {
        SHARED.get().cloned().unwrap_or_default()
    }

    pub fn clear(&self) {
        lock_ignoring_poison(&self.0).clear();
    }

    /// Returns the bridge's cards and tunnels, and the narrowest of its other ports.
    pub fn read(&self, netlink: &mut NetlinkSocket, bridge: &Link) -> KernelResult<Vec<Link>> {
        // The lock is held throughout, so that no list from before a `clear` is stored after it.
        let mut samples = lock_ignoring_poison(&self.0);
        if let Some(sample) = samples.get_mut(&bridge.index)
            && let Some(ports) = sample.reread_sampled_ports_unless_stale(netlink, bridge)?
        {
            return Ok(ports);
        }

        let ports = link::list_bridge_ports(netlink, bridge.index)?;
        let follows_ports = bridge_mtu_equals_lowest_port_mtu(bridge, &ports);
        let (mut veths, mut sampled): (Vec<_>, Vec<_>) = ports.into_iter().partition(is_own_veth);
        veths.sort_by_key(|port| Reverse(port.mtu));
        let sample = PortSample {
            bridge_mtu: bridge.mtu,
            follows_ports,
            cards_and_tunnels: sampled.iter().map(|port| port.index).collect(),
            veths: veths.iter().map(|port| (port.index, port.mtu)).collect(),
        };
        samples.insert(bridge.index, sample);
        sampled.extend(veths.pop());
        Ok(sampled)
    }
}

impl PortSample {
    /// Returns `None` if the sample no longer accounts for the bridge's MTU.
    fn reread_sampled_ports_unless_stale(
        &mut self,
        netlink: &mut NetlinkSocket,
        bridge: &Link,
    ) -> KernelResult<Option<Vec<Link>>> {
        if bridge.mtu != self.bridge_mtu {
            return Ok(None);
        }
        let mut read_port = |index| -> KernelResult<Option<Link>> {
            let port = link::get_by_index(netlink, index)?;
            Ok(port.filter(|port| port.master == Some(bridge.index)))
        };

        let mut ports = Vec::new();
        for index in &self.cards_and_tunnels {
            ports.extend(read_port(*index)?);
        }
        while let Some(&(index, mtu)) = self.veths.last() {
            if let Some(port) = read_port(index)?.filter(|port| port.mtu == mtu) {
                ports.push(port);
                break;
            }
            self.veths.pop();
            if self.veths.is_empty() {
                return Ok(None);
            }
        }
        Ok((bridge_mtu_equals_lowest_port_mtu(bridge, &ports) == self.follows_ports)
            .then_some(ports))
    }
}

fn bridge_mtu_equals_lowest_port_mtu(bridge: &Link, ports: &[Link]) -> bool {
    ports.iter().map(|port| port.mtu).min() == Some(bridge.mtu)
}

fn is_own_veth(port: &Link) -> bool {
    has_owner_mark(port) && !port.alias.as_deref().is_some_and(is_tunnel_owner_mark)
}
