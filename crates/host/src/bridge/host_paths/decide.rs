//! Decides whether steps would cut the host off, by comparing the paths of its frames before and after them.
//!
//! An address or route must keep one of the paths that it relies on. Whatever netpipe was asked to add may be
//! taken away again, unless a route or a lease has come to depend on it. Start at `HostNetworkModel::guard_steps`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::interfaces::{FramePath, HostInterface, InterfaceRole};
use super::simulate::{HostIpConfigEntry, HostNetworkModel};
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::{HostIpConfigStep, OvsStep, Step, VlanStep};
use netpipe_sys::ovsdb::OvsBridgeSetting;

const LIVE_NIC_RANK: u8 = 0;

/// An address or route that would stop working.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PredictedConnectivityLoss {
    pub address: HostIpConfigEntry,
    /// The paths that it relies on now.
    pub paths: Vec<FramePath>,
    /// The step after which none of them is left.
    pub step: Step,
}

/// An address or route with the paths that it relies on.
struct Dependency<'a> {
    position: usize,
    address: &'a HostIpConfigEntry,
    paths: Vec<FramePath>,
    /// False also if the gateway is one of the host's own guests.
    is_vital: bool,
    /// Whether a gateway could be behind any of several NICs, so that none can stand in for another.
    is_ambiguous: bool,
}

impl HostNetworkModel {
    /// Returns `steps`, together with those that keep the neighbours' ARP entries for the host valid.
    ///
    /// # Errors
    /// Returns the first address or route that the steps would cut off.
    pub fn guard_steps(
        &self,
        steps: Vec<Step>,
    ) -> Result<Vec<Step>, Box<PredictedConnectivityLoss>> {
        let mut dependencies = Vec::new();
        for (position, address) in self.addresses.iter().enumerate() {
            dependencies.extend(
                address
                    .as_ref()
                    .and_then(|address| self.find_paths_that_host_ip_relies_on(position, address)),
            );
        }

        let after = self.simulate_steps(&steps);
        for dependency in &dependencies {
            if self.host_ip_stays_reachable_after_steps(dependency, &after, &steps) {
                continue;
            }
            let is_kept_before = |end: &usize| {
                let earlier = &steps[..*end];
                self.host_ip_stays_reachable_after_steps(
                    dependency,
                    &self.simulate_steps(earlier),
                    earlier,
                )
            };
            let culprit = (0..steps.len()).rev().find(is_kept_before);
            if let Some(step) = culprit.and_then(|position| steps.get(position)) {
                return Err(Box::new(PredictedConnectivityLoss {
                    address: dependency.address.clone(),
                    paths: dependency.paths.clone(),
                    step: step.clone(),
                }));
            }
        }

        let mut guarded = Vec::new();
        for step in steps {
            guarded.extend(self.plan_mac_pinning(&step, &dependencies));
            let announcements = self.plan_announcing_inherited_bridge_mac(&step, &dependencies);
            guarded.push(step);
            guarded.extend(announcements);
        }
        Ok(guarded)
    }

    /// Returns `None` if the address or route needs no protection, or leads to no other machine.
    fn find_paths_that_host_ip_relies_on<'a>(
        &self,
        position: usize,
        address: &'a HostIpConfigEntry,
    ) -> Option<Dependency<'a>> {
        if address.is_requested && !address.is_vital {
            return None;
        }

        let leads_to_gateway = |path: &FramePath| {
            let mut ports = address.gateway_ports.iter();
            ports.any(|port| path.passes(port))
        };
        let (guest_paths, mut paths): (Vec<_>, Vec<_>) = self
            .interfaces
            .list_frame_paths_from_link(&address.link)
            .into_iter()
            .partition(|path| self.path_ends_at_container_or_vm(path));
        let is_gateway_outside = paths.iter().any(leads_to_gateway);
        let is_gateway_a_guest = !is_gateway_outside && guest_paths.iter().any(leads_to_gateway);
        let is_vital = address.is_vital && !is_gateway_a_guest;

        if is_gateway_outside {
            paths.retain(leads_to_gateway);
        }
        let best_rank = paths.iter().map(|path| self.rank_egress_by_likely_host_use(path)).min()?;
        paths.retain(|path| self.rank_egress_by_likely_host_use(path) == best_rank);

        (is_vital || !address.is_requested).then_some(Dependency {
            position,
            address,
            paths,
            is_vital,
            is_ambiguous: is_vital && !is_gateway_outside && best_rank == LIVE_NIC_RANK,
        })
    }

    fn egress_interface_of_path(&self, path: &FramePath) -> Option<&HostInterface> {
        self.interfaces.get(&path.exit.link)
    }

    fn path_ends_at_container_or_vm(&self, path: &FramePath) -> bool {
        self.egress_interface_of_path(path).is_some_and(|exit| exit.role == InterfaceRole::Guest)
    }

    /// Orders exits by how likely the host relies on them, the likeliest first. A tunnel is no substitute for a
    /// NIC, over which it may itself run, even while that has no carrier.
    fn rank_egress_by_likely_host_use(&self, path: &FramePath) -> u8 {
        match self.egress_interface_of_path(path) {
            Some(exit) if exit.role == InterfaceRole::Tunnel => 2,
            Some(exit) if exit.has_carrier => LIVE_NIC_RANK,
            _ => 1,
        }
    }

    /// Returns whether the dependency is still served in `after`, the result of `steps`.
    fn host_ip_stays_reachable_after_steps(
        &self,
        dependency: &Dependency<'_>,
        after: &Self,
        steps: &[Step],
    ) -> bool {
        let Some(Some(address)) = after.addresses.get(dependency.position) else {
            let link = self.interfaces.get(&dependency.address.link);
            return !dependency.is_vital && link.is_some_and(|link| link.is_created_by_netpipe);
        };
        let paths_after = after.interfaces.list_frame_paths_from_link(&address.link);

        // The bridge and a guest were put into this VLAN on purpose, and the uplink was not.
        let starts_filtering =
            |step: &Step| matches!(step, Step::Vlan(VlanStep::SetFiltering { on: true, .. }));
        if !dependency.is_vital
            && steps.iter().any(starts_filtering)
            && paths_after.iter().any(|path| after.path_ends_at_container_or_vm(path))
        {
            return true;
        }

        let is_served = |path: &FramePath| {
            paths_after.iter().any(|other| other.exit == path.exit)
                || (!dependency.is_vital && self.is_own_tunnel_removed(path, after))
        };
        // A new VLAN interface takes a path that the command has not named, so no other can stand in.
        let adds_vlan = |step: &Step| matches!(step, Step::Nic(NicSubinterfaceStep::AddVlan(_)));
        if dependency.is_ambiguous || steps.iter().any(adds_vlan) {
            dependency.paths.iter().all(is_served)
        } else {
            dependency.paths.iter().any(is_served)
        }
    }

    fn is_own_tunnel_removed(&self, path: &FramePath, after: &Self) -> bool {
        self.egress_interface_of_path(path).is_some_and(|exit| {
            let has_left = after
                .egress_interface_of_path(path)
                .is_none_or(|later| later.master != exit.master);
            exit.role == InterfaceRole::Tunnel && exit.is_created_by_netpipe && has_left
        })
    }

    /// Plans fixing a bridge's MAC, if `step` could change it under the host. A bridge whose MAC was never set has
    /// the lowest one of its ports (`br_stp_recalculate_bridge_id` in net/bridge/br_stp_if.c).
    ///
    /// Nothing undoes that, so it is the last resort for a NIC's MAC, on which leases and switches' filters depend.
    /// netpipe's own ports have high MACs and need none, and a MAC that the bridge has from one of them is not kept.
    fn plan_mac_pinning(&self, step: &Step, dependencies: &[Dependency<'_>]) -> Option<Step> {
        let Step::SetMaster { name, master, before } = step else {
            return None;
        };
        let bridge_name = master.as_ref().or(before.as_ref())?;
        let bridge = self.interfaces.get(bridge_name.as_str())?;
        let mac = bridge.mac.filter(|mac| !mac.is_in_bridge_port_mac_range())?;
        let port_mac = self.interfaces.get(name.as_str())?.mac?;

        let mut ports = self.interfaces.ports_of(bridge_name.as_str());
        let may_follow_ports =
            !bridge.is_created_by_netpipe && ports.any(|(_, port)| port.mac == Some(mac));
        let changes_lowest = match master {
            Some(_) => port_mac < mac,
            None => port_mac == mac,
        };
        let mut paths = dependencies.iter().flat_map(|dependency| &dependency.paths);
        let carries_host = paths.any(|path| path.passes(bridge_name.as_str()));
        (may_follow_ports && changes_lowest && carries_host).then(|| {
            Step::Lan(HostIpConfigStep::SetMac { name: bridge_name.clone(), mac, before: mac })
        })
    }

    /// Plans announcing the addresses of the upper interfaces that inherit the MAC which `step` gives a bridge
    /// (`vlan_dev_inherit_address` in net/8021q/vlan_dev.c).
    fn plan_announcing_inherited_bridge_mac(
        &self,
        step: &Step,
        dependencies: &[Dependency<'_>],
    ) -> Vec<Step> {
        let (Step::Lan(HostIpConfigStep::SetMac { name, mac, .. })
        | Step::Ovs(OvsStep::SetBridge { name, setting: OvsBridgeSetting::Mac(mac), .. })) = step
        else {
            return Vec::new();
        };
        let mac_of = |link: &str| self.interfaces.get(link)?.mac;

        let mut addresses_by_link = BTreeMap::<&str, Vec<IpAddr>>::new();
        for Dependency { address, paths, .. } in dependencies {
            let link = address.link.as_str();
            let is_upper =
                link != name.as_str() && paths.iter().any(|path| path.passes(name.as_str()));
            if is_upper && address.kind.is_address() && mac_of(link) == mac_of(name.as_str()) {
                let addresses = addresses_by_link.entry(link).or_default();
                addresses.push(address.ip.ip());
            }
        }

        let announce = |(link, addresses): (&str, _)| {
            Some(Step::Lan(HostIpConfigStep::Announce {
                dev: link.parse().ok()?,
                mac: *mac,
                addresses,
            }))
        };
        addresses_by_link.into_iter().filter_map(announce).collect()
    }
}
