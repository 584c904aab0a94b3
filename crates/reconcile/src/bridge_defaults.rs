//! Reconciles the settings that netpipe's bridges need regardless of their records: multicast
//! snooping off, and no connection tracking of their VLANs.

use serde_json::{Value, json};

use crate::object::{ObjectDiff, ReconciledObject, WatchKey};
use crate::orphans::run_step_without_rollback;
use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_exec::vlan_notrack;
use netpipe_lookup::vlan_bridges::{NOTRACK_TABLE, VlanBridgeNotrackSnapshot};
use netpipe_plan::link_kind::bridge::disable_mcast_snooping_step;
use netpipe_spec::IfName;

pub(super) struct SnoopingAndConntrackObject {
    /// Whether to count it as drift that a bridge has multicast snooping on, or that the nftables
    /// table for VLAN bridges is missing. Releases up to 0.5.0 left both that way, so they must not
    /// make `check` fail after an upgrade. A repair corrects both, and `status` warns where they do
    /// harm.
    pub repairs: bool,
}

/// Returns the bridges that filter VLANs, and netpipe's bridges on which multicast snooping is
/// still on and could cut ports off.
fn list_snooping_or_vlan_bridges(ctx: &Context) -> Result<Vec<IfName>> {
    let mut bridges = links::list(&mut ctx.open_host_netlink()?)?;
    bridges.retain(|link| link.vlan_filtering || disable_mcast_snooping_step(link).is_some());
    Ok(bridges
        .iter()
        .filter_map(|link| link.name.parse().ok())
        .collect())
}

impl SnoopingAndConntrackObject {
    /// Creates the object through which the agent repairs bridge settings. Returns `None` unless
    /// the host has a bridge that filters VLANs or whose multicast snooping must be turned off.
    pub fn new_if_needed(ctx: &Context) -> Result<Option<Self>> {
        let is_needed = !list_snooping_or_vlan_bridges(ctx)?.is_empty();
        Ok(is_needed.then_some(Self { repairs: true }))
    }
}

impl ReconciledObject for SnoopingAndConntrackObject {
    fn label(&self) -> String {
        "bridges".into()
    }

    fn json_id_fields(&self) -> Value {
        json!({})
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let tracking = VlanBridgeNotrackSnapshot::read(&mut checker.ctx.open_host_netlink()?)?;
        let mut lines = Vec::new();
        for link in &tracking.links {
            if self.repairs && disable_mcast_snooping_step(link).is_some() {
                lines.push(format!("`{}` has multicast snooping on", link.name));
            }
        }

        if (self.repairs || tracking.table.is_some())
            && vlan_notrack::is_nft_table_outdated(&tracking)
        {
            lines.push(format!(
                "the table `{NOTRACK_TABLE}`, which exempts VLANs from connection tracking, is \
                 missing or outdated"
            ));
        }
        Ok(ObjectDiff::from_lines(lines))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        let mut host = ctx.open_host_netlink()?;
        for step in links::list(&mut host)?
            .iter()
            .filter_map(disable_mcast_snooping_step)
        {
            run_step_without_rollback(ctx, &mut host, step)?;
        }
        vlan_notrack::sync_nft_table_with_bridges(&mut host)
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        for name in list_snooping_or_vlan_bridges(ctx)? {
            drop(ctx.lock_bridge(&name)?);
        }
        Ok(())
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let mut watch_keys =
            WatchKey::for_links(&list_snooping_or_vlan_bridges(ctx).unwrap_or_default());
        watch_keys.extend([WatchKey::BridgePorts, WatchKey::Routes]);
        watch_keys
    }
}
