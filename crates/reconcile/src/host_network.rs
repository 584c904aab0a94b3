//! Implements `ReconciledObject` for the host's own network: bridges, tunnels, NICs that are ports
//! of a bridge, and direct routes, which lead to another host's containers without a tunnel.

use serde_json::{Value, json};

use crate::object::{
    DriftRemedy, ObjectDiff, PruneOutcome, ReconciledObject, ReconciledObjects, UnreadableRecord,
    WatchKey, box_as_reconciled_objects,
};
use netpipe_attach::check::DriftChecker;
use netpipe_base::{Error, ErrorKind, NsenterPrefix, Result};
use netpipe_context::Context;
use netpipe_context::messages::steps_to_shell_commands;
use netpipe_host::lifecycle::{self, HostLifecycleRecord};
use netpipe_host::ownership;
use netpipe_host::tunnel::ovs_tunnel;
use netpipe_host::{bridge, tunnel};
use netpipe_plan::Step;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::{DirectRouteRecord, NicPortRecord};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, escape_and_truncate};

/// Returns the bridges that were created on request or have recorded VLANs, and the unreadable
/// bridge records. Other records only say who owns or uses the bridge, and have nothing to
/// reconcile.
pub(super) fn list_bridge_objects(ctx: &Context) -> Result<ReconciledObjects> {
    let mut records = ctx.registry()?.list_records(&keys::one_host_bridges_prefix(&ctx.host))?;
    records.retain(|result| match result {
        Ok(BridgeRecord { config, port_vlans, .. }) => config.is_some() || !port_vlans.is_empty(),
        Err(_) => true,
    });
    Ok(box_as_reconciled_objects(records))
}

/// Returns the watch keys for an object that has addresses or routes on `links`.
fn link_and_routing_watch_keys<'n>(links: impl IntoIterator<Item = &'n IfName>) -> Vec<WatchKey> {
    [WatchKey::for_links(links), vec![WatchKey::Routing]].concat()
}

impl ReconciledObject for BridgeRecord {
    fn label(&self) -> String {
        format!("bridge {}", self.name)
    }

    fn json_id_fields(&self) -> Value {
        json!({ "bridge": self.name })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        if let Some(awaited) =
            ownership::find_unavailable_bridge_taken_by_manager(checker.ctx, &self.name)?
        {
            return Ok(ObjectDiff::from_awaited_link(awaited));
        }
        bridge::repair::find_drift(checker.ctx, self).map(ObjectDiff::from_lines)
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        bridge::repair::repair_bridge(ctx, &self.name)
    }

    fn dry_run_repair(&self, ctx: &Context) -> Result<Vec<String>> {
        bridge::repair::dry_run(ctx, self)
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        // A command holds these locks while it works, so taking and dropping them waits for it.
        drop(ctx.lock_bridge_and_tunnel_changes()?);
        ctx.lock_bridge(&self.name).map(drop)
    }

    /// Returns the keys to watch for changes that affect this bridge. The first key is the bridge's
    /// own link.
    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let ports = self.config.iter().flat_map(|config| &config.ports);
        let ports = ports.chain(self.port_vlans.iter().map(|vlans| &vlans.port));
        let mut watch_keys = link_and_routing_watch_keys([&self.name].into_iter().chain(ports));
        if self.config.as_ref().is_some_and(|config| config.ovs) {
            watch_keys.extend(WatchKey::for_ovsdb(ctx.ovsdb_address()));
        }
        watch_keys
    }
}

/// Returns this host's tunnels. A record that cannot be read comes as its tunnel's name and an
/// error, and becomes an `UnreadableRecord`.
pub(super) fn list_tunnel_objects(ctx: &Context) -> Result<ReconciledObjects> {
    let to_object = |result: std::result::Result<_, (String, Error)>| -> Box<dyn ReconciledObject> {
        match result {
            Ok(record) => Box::<TunnelRecord>::new(record),
            Err((name, error)) => Box::new(UnreadableRecord {
                label: format!("tunnel {}", escape_and_truncate(&name)),
                fields: json!({ "tunnel": name, "kind": null, "state": null }),
                error,
            }),
        }
    };
    let results = ctx.registry()?.list_tunnels_with_decode_errors()?;
    Ok(results.into_iter().map(to_object).collect())
}

macro_rules! impl_lifecycle_methods {
    () => {
        impl_lifecycle_methods!(plan_repair: plan_creating_missing_host_config);
    };
    (plan_repair: $plan_repair:ident) => {
        fn label(&self) -> String {
            HostLifecycleRecord::display_name(self)
        }

        fn dry_run_repair(&self, ctx: &Context) -> Result<Vec<String>> {
            Ok(steps_to_shell_commands(
                &$plan_repair(ctx, self)?,
                NsenterPrefix::NONE,
            ))
        }

        fn prune(self: Box<Self>, ctx: &Context) -> Result<Option<PruneOutcome>> {
            Ok(
                lifecycle::recover_or_delete_abandoned_resource(ctx, &*self)?
                    .map(|message| PruneOutcome::Other(message.into())),
            )
        }

        fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
            // A command holds these locks while it works, so taking and dropping them waits for it.
            drop(ctx.lock_bridge_and_tunnel_changes()?);
            self.lock(ctx).map(drop)
        }
    };
}

fn plan_creating_missing_host_config(
    ctx: &Context,
    record: &impl HostLifecycleRecord,
) -> Result<Vec<Step>> {
    record.plan_creation(ctx, &mut ctx.open_host_netlink()?)
}

fn plan_tunnel_repair(ctx: &Context, record: &TunnelRecord) -> Result<Vec<Step>> {
    match tunnel::hosts::plan_update_to_current_endpoint_ips(ctx, record)? {
        Some(steps) => Ok(steps),
        None => plan_creating_missing_host_config(ctx, record),
    }
}

impl ReconciledObject for TunnelRecord {
    impl_lifecycle_methods!(plan_repair: plan_tunnel_repair);

    fn json_id_fields(&self) -> Value {
        json!({ "tunnel": self.name, "kind": self.encap.kind, "state": self.state_label() })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        if let Some(awaited) = tunnel::find_missing_foreign_bridge_of_tunnel(checker.ctx, self)? {
            return Ok(ObjectDiff::from_awaited_link(awaited));
        }
        let mut diff = ObjectDiff::from_lines(tunnel::find_drift(checker.ctx, self)?);
        diff.awaits_address =
            !diff.lines.is_empty() && tunnel::is_local_address_missing(checker.ctx, self)?;
        Ok(diff.with_remedy(self.is_unfinished().then_some(DriftRemedy::Repair)))
    }

    fn list_ports_in_bridge(&self, _ctx: &Context, _bridge: &IfName) -> Vec<IfName> {
        let links = self.split_into_record_per_link().into_iter();
        links.map(|link| link.name).collect()
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        if let Some(name) = &self.bridge {
            // Recreate the recorded bridge first, or repairing the tunnel would create a default
            // bridge in its place.
            bridge::repair::recreate_if_missing(ctx, name)?;
        }

        netpipe_tenants::guarded_host_tunnel::resume_tunnel_command_then_guard_it(ctx, self)?;
        if self.ovs {
            let _lock = self.lock(ctx)?;
            ovs_tunnel::adopt_if_unrecorded(ctx, &self.name)?;
        }
        // A host that cannot be followed must not keep the links to the others from being repaired.
        let followed = netpipe_tenants::guarded_host_tunnel::move_tunnel_ends_to_current_host_ips(
            ctx, &self.name,
        );
        lifecycle::repair_port_route_or_tunnel(ctx, self).and(followed)
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let links = self.split_into_record_per_link();
        let link_names = links.iter().map(|link| &link.name);
        let mut watch_keys =
            link_and_routing_watch_keys(self.bridge.iter().chain(&self.dev).chain(link_names));
        if self.ovs {
            watch_keys.extend(WatchKey::for_ovsdb(ctx.ovsdb_address()));
        }
        watch_keys
    }
}

impl ReconciledObject for NicPortRecord {
    impl_lifecycle_methods!();

    fn json_id_fields(&self) -> Value {
        json!({ "bridge": self.bridge, "port": self.nic })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        if self.lifecycle.is_active()
            && let Some(awaited) =
                ownership::find_unavailable_foreign_bridge_of_port(checker.ctx, self)?
        {
            return Ok(ObjectDiff::from_awaited_link(awaited));
        }
        lifecycle::describe_kernel_drift_from_record(checker.ctx, self).map(ObjectDiff::from_lines)
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        lifecycle::repair_port_route_or_tunnel(ctx, self)
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        link_and_routing_watch_keys([&self.bridge, &self.nic])
    }
}

impl ReconciledObject for DirectRouteRecord {
    impl_lifecycle_methods!();

    fn json_id_fields(&self) -> Value {
        json!({ "subnet": self.subnet, "via": self.via })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        lifecycle::describe_kernel_drift_from_record(checker.ctx, self).map(ObjectDiff::from_lines)
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        lifecycle::repair_port_route_or_tunnel(ctx, self)
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        [link_and_routing_watch_keys([&self.dev]), vec![WatchKey::Firewall]].concat()
    }

    fn name(&self) -> Option<String> {
        Some(self.subnet.to_string())
    }
}

pub(super) fn list_unrecorded_ovs_tunnels(ctx: &Context) -> Result<ReconciledObjects> {
    match ovs_tunnel::list_unrecorded(ctx) {
        Ok(tunnels) => Ok(box_as_reconciled_objects(tunnels.into_iter().map(Ok))),
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => Err(error),
        Err(error) => Ok(vec![Box::new(UnreachableOvsdb {
            database: ctx.ovsdb_address().to_string(),
            error: error.to_string(),
        })]),
    }
}

/// An Open vSwitch database that cannot be queried for its tunnels.
struct UnreachableOvsdb {
    database: String,
    error: String,
}

impl ReconciledObject for UnreachableOvsdb {
    fn label(&self) -> String {
        "Open vSwitch".into()
    }

    fn json_id_fields(&self) -> Value {
        json!({ "switch": self.database })
    }

    fn compare_with_host(&self, _checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let line = format!("cannot list its tunnels: {}", self.error);
        Ok(ObjectDiff::from_lines(vec![line]))
    }

    fn repair(&self, _ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        Err(Error::failed(&self.error)
            .with_hint("start it, or pass its database with --ovs-db unix:/PATH"))
    }
}
