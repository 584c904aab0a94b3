//! The current state, read once for all objects that a file names.

use std::collections::BTreeMap;

use super::{ApplyOptions, PruneMode};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, AttachmentId, AttachmentRecord, NetworkRecord};
use netpipe_registry::tenant_numbers::UsedOrRetiredTenantNumbers;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, Target, Topology, TopologyName};

/// The state with which a topology is compared: the records of this host.
pub(super) struct HostRecordsSnapshot<'a> {
    pub ctx: &'a Context,
    pub topology: &'a Topology,
    pub options: &'a ApplyOptions,
    pub attachments: BTreeMap<Target, Vec<AttachmentRecord>>,
    /// The far ends of veth pairs by target, each with the owner of the near end.
    pub veths: BTreeMap<Target, Vec<(IfName, AttachmentId)>>,
    pub networks: Vec<(NetworkName, NetworkRecord)>,
    pub numbers: UsedOrRetiredTenantNumbers,
    pub tunnels: Vec<TunnelRecord>,
    pub bridges: Vec<BridgeRecord>,
    pub leaving: Vec<NetworkName>,
    /// Whether the file's networks have been applied, so that one without a record has failed.
    pub are_networks_made: bool,
    /// For a plan, the attachments that pruning will have removed.
    detached: Vec<AttachmentId>,
    /// The file's bridges that do not exist.
    coming: Vec<&'a IfName>,
}

impl<'a> HostRecordsSnapshot<'a> {
    /// Reads the state, with a warning for each unreadable record.
    pub fn read(
        ctx: &'a Context,
        topology: &'a Topology,
        options: &'a ApplyOptions,
    ) -> Result<Self> {
        let registry = ctx.registry()?;
        let found = registry.attachments()?;
        for broken in &found.broken {
            ctx.warn(broken.to_string());
        }
        let mut attachments: BTreeMap<Target, Vec<AttachmentRecord>> = BTreeMap::new();
        let mut veths: BTreeMap<Target, Vec<_>> = BTreeMap::new();
        for record in found.records {
            if record.engine_network.is_some() {
                // Its engine manages it.
                continue;
            }
            if let Some(peer) = &record.peer {
                let far = (peer.ifname.clone(), record.owner.clone());
                veths.entry(peer.target.clone()).or_default().push(far);
            }
            let of_target = attachments.entry(record.owner.target.clone());
            of_target.or_default().push(record);
        }
        let bridges =
            registry.list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?;
        let mut netlink = ctx.open_host_netlink()?;
        let mut coming = Vec::new();
        for item in &topology.bridges {
            if links::find(&mut netlink, &item.name)?.is_none() {
                coming.push(&item.name);
            }
        }
        Ok(Self {
            ctx,
            topology,
            options,
            attachments,
            veths,
            networks: registry.network_records()?,
            numbers: match ctx.fabric_overlay() {
                Some(_) => registry.used_tenant_numbers()?,
                None => UsedOrRetiredTenantNumbers::default(),
            },
            // Open vSwitch may hang, so it is asked only if its tunnels matter.
            tunnels: if topology.tunnels.is_empty() && !options.prune.removes_objects() {
                registry.tunnels()?
            } else {
                netpipe_host::tunnel::list_recorded_and_unrecorded_ovs(ctx)?
            },
            bridges: bridges.into_iter().flatten().collect(),
            leaving: Vec::new(),
            are_networks_made: false,
            detached: Vec::new(),
            coming,
        })
    }

    /// Whether the file defines this bridge, and it does not exist yet.
    pub fn is_bridge_to_be_created(&self, bridge: &IfName) -> bool {
        self.coming.contains(&bridge)
    }

    /// Plans as if these attachments were gone.
    pub fn simulate_detach(&mut self, goes: impl Fn(&AttachmentId) -> bool) {
        for records in self.attachments.values_mut() {
            let gone = records.extract_if(.., |record| goes(&record.owner));
            self.detached.extend(gone.map(|record| record.owner));
        }
    }

    /// Takes their links from what was read in a target.
    pub fn hide_detached_links(&self, target: &Target, netns_state: &mut NetnsSnapshot) {
        for owner in self.detached.iter().filter(|one| one.target == *target) {
            netns_state.remove_link(&owner.ifname);
        }
    }

    pub fn find_network(&self, name: &NetworkName) -> Option<&NetworkRecord> {
        let found = self.networks.iter().find(|(known, _)| known == name);
        found.map(|(_, record)| record)
    }

    /// The networks once the file's have been applied.
    pub fn networks_after_apply(&self) -> Vec<(NetworkName, NetworkSpec)> {
        let mut all: BTreeMap<_, _> = self.network_specs().into_iter().collect();
        let own = self.topology.networks.iter();
        all.extend(own.map(|item| (item.name.clone(), item.request.spec.clone())));
        all.into_iter().collect()
    }

    pub fn network_specs(&self) -> Vec<(NetworkName, NetworkSpec)> {
        let all = self.networks.iter();
        all.map(|(name, record)| (name.clone(), record.spec.clone()))
            .collect()
    }

    /// Whether applying the file may take an address from its holder.
    pub fn may_free_address(&self, held: &AddressRecord) -> bool {
        let Some(owner) = &held.owner else {
            return held.holder.is_some() && self.options.prune.removes_objects();
        };
        if self.detached.contains(owner) {
            return true;
        }
        let mut named = self.topology.attachments.iter();
        owner.host == self.ctx.host && named.any(|item| item.request.target == owner.target)
    }

    /// Whether an object's extra properties are pruned. `own` means that it belongs to this
    /// topology.
    pub fn should_prune_settings(&self, own: bool) -> bool {
        match self.options.prune {
            PruneMode::No => false,
            PruneMode::Own => own,
            PruneMode::Settings | PruneMode::All => true,
        }
    }

    /// Whether an object belongs to the topology being applied.
    pub fn is_owned_by_topology(&self, made_for: Option<&TopologyName>) -> bool {
        made_for.is_some() && made_for == self.ctx.origin.topology_name()
    }
}
