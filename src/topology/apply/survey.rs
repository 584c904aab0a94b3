//! The current state, read once for all objects that a file names.

use std::collections::BTreeMap;

use super::{Options, Prune};
use crate::error::Result;
use crate::ops::Context;
use crate::ops::attachment::inspect::host_view::HostView;
use crate::registry::bridge::BridgeRecord;
use crate::registry::keys;
use crate::registry::record::{AttachmentRecord, NetworkRecord};
use crate::registry::tunnel::TunnelRecord;
use crate::spec::{IfName, NetworkName, NetworkSpec, Target, Topology, TopologyName};

/// The state with which a topology is compared: the records of this host, and the host's links.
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
    pub host: HostView<'a>,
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
            host: HostView::read(ctx)?,
        })
    }

    /// Reads the host's links and the networks again.
    pub fn look_again(&mut self) -> Result<()> {
        self.networks = self.ctx.registry()?.network_records()?;
        self.host = HostView::read(self.ctx)?;
        Ok(())
    }

    pub fn network_specs(&self) -> Vec<(NetworkName, NetworkSpec)> {
        let all = self.networks.iter();
        all.map(|(name, record)| (name.clone(), record.spec.clone()))
            .collect()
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
