//! The current state, read once for all objects that a file names.

use std::collections::BTreeMap;

use super::{Options, Prune};
use crate::error::Result;
use crate::ops::Context;
use crate::ops::context::links;
use crate::registry::bridge::BridgeRecord;
use crate::registry::keys;
use crate::registry::record::{AddressRecord, AttachmentRecord, NetworkRecord};
use crate::registry::tunnel::TunnelRecord;
use crate::spec::{IfName, NetworkName, NetworkSpec, Target, Topology, TopologyName};

/// The state with which a topology is compared: the records of this host.
pub(super) struct Survey<'a> {
    pub ctx: &'a Context,
    pub topology: &'a Topology,
    pub options: &'a Options,
    pub attachments: BTreeMap<Target, Vec<AttachmentRecord>>,
    /// The far ends of veth pairs by target, each with the owner of the near end.
    pub veths: BTreeMap<Target, Vec<(IfName, crate::registry::record::Owner)>>,
    pub networks: Vec<(NetworkName, NetworkRecord)>,
    pub tunnels: Vec<TunnelRecord>,
    pub bridges: Vec<BridgeRecord>,
    pub leaving: Vec<NetworkName>,
    /// The file's bridges that do not exist.
    coming: Vec<&'a IfName>,
}

impl<'a> Survey<'a> {
    /// Reads the state, with a warning for each unreadable record.
    pub fn read(ctx: &'a Context, topology: &'a Topology, options: &'a Options) -> Result<Self> {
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
        let bridges = registry.singles::<BridgeRecord>(&keys::bridges(&ctx.host))?;
        let mut netlink = ctx.host_netlink()?;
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
            tunnels: registry.tunnels()?,
            bridges: bridges.into_iter().flatten().collect(),
            leaving: Vec::new(),
            coming,
        })
    }

    /// Whether the file defines this bridge, and it does not exist yet.
    pub fn is_coming(&self, bridge: &IfName) -> bool {
        self.coming.contains(&bridge)
    }

    pub fn network_specs(&self) -> Vec<(NetworkName, NetworkSpec)> {
        let all = self.networks.iter();
        all.map(|(name, record)| (name.clone(), record.spec.clone()))
            .collect()
    }

    /// Whether applying the file may take an address from its holder.
    pub fn may_free(&self, held: &AddressRecord) -> bool {
        let Some(owner) = &held.owner else {
            return held.holder.is_some() && self.options.prune != Prune::No;
        };
        let mut named = self.topology.attachments.iter();
        let mut records = self.attachments.get(&owner.target).into_iter().flatten();
        let is_own = |one: &AttachmentRecord| self.is_own(one.topology.as_ref());
        owner.host == self.ctx.host
            && (named.any(|item| item.request.target == owner.target)
                || records.any(|one| one.owner == *owner && self.prunes(is_own(one))))
    }

    /// Whether an object's extra properties are pruned. `own` means that it belongs to this
    /// topology.
    pub fn prunes(&self, own: bool) -> bool {
        let prune = self.options.prune;
        prune == Prune::All || (prune == Prune::Own && own)
    }

    /// Whether an object belongs to the topology being applied.
    pub fn is_own(&self, made_for: Option<&TopologyName>) -> bool {
        made_for.is_some() && made_for == self.ctx.topology()
    }
}
