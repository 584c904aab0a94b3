//! Checks and repairs two settings that netpipe's bridges need, whatever their records say.
//!
//! Multicast snooping has to be off, because it can cut ports off. And the traffic in a bridge's
//! VLANs must be exempt from the host's connection tracking, which is the job of an nftables table,
//! the *notrack table*.

use serde_json::{Value, json};

use crate::object::{ObjectDiff, ReconciledObject, WatchKey};
use crate::orphans::run_step_without_rollback;
use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_exec::vlan_notrack;
use netpipe_lookup::vlan_bridges::{NOTRACK_TABLE, VlanBridgeNotrackSnapshot};
use netpipe_plan::link_kind::bridge::plan_disabling_risky_mcast_snooping;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

/// The multicast snooping and connection tracking of all bridges, reconciled as one object.
pub(super) struct ReconciledBridgeDefaults {
    pub kernel_defaults: BridgeDefaultsDriftPolicy,
}

/// How to treat multicast snooping that is on, and a missing notrack table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BridgeDefaultsDriftPolicy {
    /// Accepts them, because most bridges work all the same. `status` warns where they do harm.
    Tolerate,
    /// Reports them as drift, so that a repair corrects them.
    ReportAsDrift,
}

impl ReconciledBridgeDefaults {
    /// Creates the object through which the agent repairs bridge settings.
    ///
    /// Returns `None` unless the host has a bridge that filters VLANs or whose multicast snooping
    /// must be turned off.
    pub fn new_if_needed(ctx: &Context) -> Result<Option<Self>> {
        if list_snooping_or_vlan_bridges(ctx)?.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self { kernel_defaults: BridgeDefaultsDriftPolicy::ReportAsDrift }))
    }

    fn has_snooping_drift(&self, link: &Link) -> bool {
        self.kernel_defaults == BridgeDefaultsDriftPolicy::ReportAsDrift
            && must_disable_snooping(link)
    }

    /// Returns whether the notrack table is outdated, or is missing and that is not tolerated.
    fn has_notrack_table_drift(&self, snapshot: &VlanBridgeNotrackSnapshot) -> bool {
        if snapshot.table.is_none() && self.kernel_defaults == BridgeDefaultsDriftPolicy::Tolerate {
            return false;
        }
        vlan_notrack::is_nft_table_outdated(snapshot)
    }
}

impl ReconciledObject for ReconciledBridgeDefaults {
    fn label(&self) -> String {
        "bridges".into()
    }

    fn json_id_fields(&self) -> Value {
        json!({})
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let snapshot = VlanBridgeNotrackSnapshot::read(&mut checker.ctx.open_host_netlink()?)?;

        let mut lines = Vec::new();
        for link in &snapshot.links {
            if self.has_snooping_drift(link) {
                lines.push(format!("`{}` has multicast snooping on", link.name));
            }
        }
        if self.has_notrack_table_drift(&snapshot) {
            lines.push(format!(
                "the table `{NOTRACK_TABLE}`, which exempts VLANs from connection tracking, is \
                 missing or outdated"
            ));
        }
        Ok(ObjectDiff::from_lines(lines))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        let mut host = ctx.open_host_netlink()?;
        for link in links::list(&mut host)? {
            if let Some(step) = plan_disabling_risky_mcast_snooping(&link) {
                run_step_without_rollback(ctx, &mut host, step)?;
            }
        }
        vlan_notrack::sync_nft_table_with_bridges(&mut host)
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        ctx.wait_for_deferred_updates()?;
        for name in list_snooping_or_vlan_bridges(ctx)? {
            drop(ctx.lock_bridge(&name)?);
        }
        Ok(())
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let bridges = list_snooping_or_vlan_bridges(ctx).unwrap_or_default();
        let mut watch_keys = WatchKey::for_links(&bridges);
        watch_keys.extend([WatchKey::BridgePorts, WatchKey::Routes]);
        watch_keys
    }
}

/// Returns the bridges that filter VLANs, and those whose multicast snooping must be turned off.
fn list_snooping_or_vlan_bridges(ctx: &Context) -> Result<Vec<IfName>> {
    let mut bridges = links::list(&mut ctx.open_host_netlink()?)?;
    bridges.retain(|link| link.vlan_filtering || must_disable_snooping(link));
    Ok(bridges.iter().filter_map(|link| link.name.parse().ok()).collect())
}

/// Returns whether `link` is one of netpipe's bridges, on which multicast snooping is still on and
/// could cut ports off.
fn must_disable_snooping(link: &Link) -> bool {
    plan_disabling_risky_mcast_snooping(link).is_some()
}
