//! A snapshot of this host's records, against which `netpipe apply` compares a topology file.
//!
//! The snapshot also answers what the state will be partway through the apply. If pruning would
//! remove an interface, the rest of a dry run must plan as if it and its address were gone.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::{ApplyOptions, PruneMode};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, AttachmentId, AttachmentRecord, NetworkRecord};
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_registry::tenant_numbers::TakenTenantNumbers;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, NetworkName, Target, Topology, TopologyName};

pub(super) struct HostRecordsSnapshot<'a> {
    pub ctx: &'a Context,
    pub topology: &'a Topology,
    pub options: &'a ApplyOptions,
    /// This host's attachments by target, except those that a container engine manages.
    pub attachments: BTreeMap<Target, Vec<AttachmentRecord>>,
    /// The peer ends of veth pairs by target, each with the attachment that owns the pair.
    pub veth_peers: BTreeMap<Target, Vec<(IfName, AttachmentId)>>,
    pub networks: Vec<(NetworkName, NetworkRecord)>,
    pub tenant_numbers: TakenTenantNumbers,
    pub tunnels: Vec<TunnelRecord>,
    pub bridges: Vec<BridgeRecord>,
    pub pruned_networks: Vec<NetworkName>,
    /// In a dry run, the attachments that pruning removes before their networks change.
    pub pruned_attachments: Vec<AttachmentId>,
    /// Whether the file's networks have been applied. If so, and one of them has no record, then
    /// creating it has failed.
    pub are_networks_applied: bool,
    /// In a dry run, the attachments that pruning would have removed.
    detached: Vec<AttachmentId>,
    /// The file's bridges that do not exist yet.
    missing_bridges: Vec<&'a IfName>,
    network_specs: Rc<NamedNetworkSpecs>,
    networks_after_apply: OnceCell<Rc<NamedNetworkSpecs>>,
}

#[derive(Default)]
struct GroupedAttachments {
    attachments: BTreeMap<Target, Vec<AttachmentRecord>>,
    veth_peers: BTreeMap<Target, Vec<(IfName, AttachmentId)>>,
}

fn group_by_target(records: Vec<AttachmentRecord>) -> GroupedAttachments {
    let mut grouped = GroupedAttachments::default();
    for record in records {
        if record.engine_network.is_some() {
            continue;
        }

        if let Some(peer) = &record.peer {
            let peer_ends = grouped.veth_peers.entry(peer.target.clone()).or_default();
            peer_ends.push((peer.ifname.clone(), record.owner.clone()));
        }
        let target = record.owner.target.clone();
        grouped.attachments.entry(target).or_default().push(record);
    }
    grouped
}

impl<'a> HostRecordsSnapshot<'a> {
    /// Reads the snapshot, with a warning for each unreadable attachment record.
    pub fn read(
        ctx: &'a Context,
        topology: &'a Topology,
        options: &'a ApplyOptions,
    ) -> Result<Self> {
        let registry = ctx.registry()?;
        let list = registry.attachments()?;
        for unreadable in &list.unreadable {
            ctx.warn(unreadable.to_string());
        }

        let GroupedAttachments { attachments, veth_peers } = group_by_target(list.records);

        let bridges =
            registry.list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?;
        let mut netlink = ctx.open_host_netlink()?;
        let mut missing_bridges = Vec::new();
        for item in &topology.bridges {
            if links::find(&mut netlink, &item.name)?.is_none() {
                missing_bridges.push(&item.name);
            }
        }

        let networks = registry.network_records()?;
        Ok(Self {
            ctx,
            topology,
            options,
            attachments,
            veth_peers,
            network_specs: networks
                .iter()
                .map(|(name, record)| (name.clone(), record.spec.clone()))
                .collect(),
            networks,
            networks_after_apply: OnceCell::new(),
            // Only a fabric records which tenant numbers are taken.
            tenant_numbers: match ctx.local_fabric_overlay_config() {
                Some(_) => registry.used_tenant_numbers()?,
                None => TakenTenantNumbers::default(),
            },
            // Open vSwitch may hang, so query it only if its tunnels matter.
            tunnels: if topology.tunnels.is_empty() && !options.prune.removes_objects() {
                registry.tunnels()?
            } else {
                netpipe_host::tunnel::list_recorded_and_unrecorded_ovs(ctx)?
            },
            bridges: bridges.into_iter().flatten().collect(),
            pruned_networks: Vec::new(),
            pruned_attachments: Vec::new(),
            are_networks_applied: false,
            detached: Vec::new(),
            missing_bridges,
        })
    }

    pub fn read_networks_and_attachments_again(&mut self) -> Result<()> {
        let current = Self::read(self.ctx, self.topology, self.options)?;
        self.networks = current.networks;
        self.network_specs = current.network_specs;
        self.networks_after_apply = current.networks_after_apply;
        self.attachments = current.attachments;
        Ok(())
    }

    pub fn is_bridge_to_be_created(&self, bridge: &IfName) -> bool {
        self.missing_bridges.contains(&bridge)
    }

    /// Removes the attachments for which `is_detached` holds from the snapshot, so that a dry run
    /// plans without them.
    pub fn simulate_detach(&mut self, is_detached: impl Fn(&AttachmentId) -> bool) {
        for records in self.attachments.values_mut() {
            let removed = records.extract_if(.., |record| is_detached(&record.owner));
            self.detached.extend(removed.map(|record| record.owner));
        }
    }

    /// Removes the links of the simulated detaches from a snapshot of the target's namespace.
    pub fn remove_detached_links_from_snapshot(
        &self,
        target: &Target,
        netns_state: &mut NetnsSnapshot,
    ) {
        for owner in self.detached.iter().filter(|owner| owner.target == *target) {
            netns_state.remove_link(&owner.ifname);
        }
    }

    pub fn find_network(&self, name: &NetworkName) -> Option<&NetworkRecord> {
        self.networks.iter().find(|(network, _)| network == name).map(|(_, record)| record)
    }

    /// Returns the registered networks, with the file's networks added or replaced. Networks that
    /// pruning removes are still included.
    pub fn networks_after_apply(&self) -> Rc<NamedNetworkSpecs> {
        Rc::clone(self.networks_after_apply.get_or_init(|| {
            let mut networks: BTreeMap<_, _> = self.network_specs.iter().cloned().collect();
            let declared = self.topology.networks.iter();
            networks.extend(declared.map(|item| (item.name.clone(), item.request.spec.clone())));
            networks.into_iter().collect()
        }))
    }

    pub fn network_specs(&self) -> Rc<NamedNetworkSpecs> {
        Rc::clone(&self.network_specs)
    }

    /// Returns whether applying the file may free an address that currently has an owner.
    pub fn may_apply_free_address(&self, record: &AddressRecord) -> bool {
        let Some(owner) = &record.owner else {
            // No attachment has the address. If a link of the host has it, pruning may remove that
            // link.
            return record.host_link.is_some() && self.options.prune.removes_objects();
        };
        // In a dry run, the attachment that has the address may already count as pruned.
        if self.detached.contains(owner) {
            return true;
        }

        // The file may change the attachments of any target that it lists on this host.
        let mut items = self.topology.attachments.iter();
        owner.host == self.ctx.host && items.any(|item| item.request.target == owner.target)
    }

    /// Returns whether the settings that the file omits are removed from an object. `is_owned` says
    /// whether the object's record names the topology that is being applied.
    pub fn should_prune_settings(&self, is_owned: bool) -> bool {
        match self.options.prune {
            PruneMode::No => false,
            PruneMode::Own => is_owned,
            PruneMode::Settings | PruneMode::All => true,
        }
    }

    pub fn should_prune_settings_of(&self, owning_topology: Option<&TopologyName>) -> bool {
        self.should_prune_settings(self.is_owned_by_topology(owning_topology))
    }

    /// Returns whether `owning_topology`, from an object's record, is the topology being applied.
    pub fn is_owned_by_topology(&self, owning_topology: Option<&TopologyName>) -> bool {
        // An object that no topology created has no owner. It must not count as owned by a file
        // without a name.
        owning_topology.is_some() && owning_topology == self.ctx.origin.topology_name()
    }
}
