//! What `netpipe check`, `netpipe gc` and the agent do about each attachment, and about the
//! firewall rules that the attachments of a bridge share.
//!
//! A restarted target's link is repaired, a stopped target's record waits with its address, and a
//! removed target's attachment is pruned. Pruning also completes or rolls back a killed command's
//! change. For a veth pair between two targets, trouble at either end counts.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::object::{
    DriftRemedy, ObjectDiff, PruneOutcome, ReconciledObject, ReconciledObjects, UnreadableRecord,
    WatchKey,
};
use crate::port_security::PortSecurityAttachments;
use netpipe_attach::change::{recover, remove};
use netpipe_attach::check::{self, DriftChecker};
use netpipe_attach::dhcp::renewer_process;
use netpipe_attach::inspect::drift::{Drift, needs_new_link};
use netpipe_attach::link::{ovs_side, physical_nic, veth};
use netpipe_base::Result;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_host::bridge::{self, linux_bridge};
use netpipe_lookup::ResolvedTarget;
use netpipe_plan::Step;
use netpipe_registry::attachment_list::{AttachmentList, UnreadableAttachment};
use netpipe_registry::keys;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind, escape_and_truncate};
use netpipe_sys::firewall::{self, BridgeAcceptRule};
use netpipe_sys::link::Link;

pub struct AttachmentObject {
    pub record: AttachmentRecord,
}

pub(super) fn attachments_to_reconciled_objects(list: AttachmentList) -> ReconciledObjects {
    let mut objects = ReconciledObjects::new();
    for record in list.records {
        objects.push(Box::new(AttachmentObject { record }));
    }

    // A record that cannot be parsed is still reported, with whatever is known of its owner.
    for UnreadableAttachment { key, owner, error } in list.unreadable {
        let owner = owner.as_ref();
        let fields = json!({
            "host": owner.map(|owner| owner.host.as_str()),
            "target": owner.map(|owner| owner.target.to_string()),
            "ifname": owner.map(|owner| owner.ifname.as_str()),
            "key": key,
        });
        let label = escape_and_truncate(&key);
        objects.push(Box::new(UnreadableRecord { label, fields, error }));
    }
    objects
}

impl ReconciledObject for AttachmentObject {
    fn label(&self) -> String {
        format!("{} {}", self.record.owner.target, self.record.owner.ifname)
    }

    fn unique_key(&self) -> Vec<u8> {
        keys::attachment_key(&self.record.owner)
    }

    fn json_id_fields(&self) -> Value {
        json!({ "target": self.record.owner.target, "ifname": self.record.owner.ifname })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let record = &self.record;
        let drift = checker.find_drift(record)?;
        Ok(ObjectDiff {
            lines: drift.iter().map(ToString::to_string).collect(),
            remedy: choose_remedy_for_attachment_drift(record, &drift),
            rebuild: needs_new_link(record, &drift),
            restarted: has_either_end_restarted(&drift),
            may_be_intentional: is_drift_from_chained_plugin(record, &drift)
                || is_drift_from_dhcp_release(record, &drift),
            awaits_address: false,
        })
    }

    fn repair(&self, ctx: &Context, diff: &ObjectDiff) -> Result<()> {
        if matches!(self.record.kind, LinkKind::Bridge | LinkKind::Ovs) {
            // Recreate the recorded bridge first, or repairing the attachment would create a
            // default bridge in its place.
            bridge::repair::recreate_if_missing(ctx, &self.record.link)?;
        }
        check::repair_attachment_and_renewer(ctx, &self.record, diff.rebuild)
    }

    fn list_ports_in_bridge(&self, _ctx: &Context, _bridge: &IfName) -> Vec<IfName> {
        Vec::from_iter(self.record.host_ifname.clone())
    }

    fn prune(self: Box<Self>, ctx: &Context) -> Result<Option<PruneOutcome>> {
        let Some(locked) = target_state::query_and_lock_attachment(ctx, &self.record)? else {
            return Ok(None);
        };

        let record = &locked.record;
        match &locked.target_state {
            TargetState::Here(resolved_target) => {
                prune_with_running_target(ctx, record, resolved_target)
            }
            // The container is stopped, or a new container has its name. Its record is still
            // needed: a repair attaches whichever container has the name by then, with the same
            // addresses.
            TargetState::Recreated(_) | TargetState::Stopped => {
                prune_with_stopped_target(ctx, record)
            }
            // The target no longer exists. That includes a namespace that was replaced by a new one
            // of the same name (`Renewed`).
            TargetState::Renewed(_) | TargetState::Gone(_) => {
                recover::remove_orphaned_attachment(ctx, record)?;
                Ok(Some(PruneOutcome::Released("the target no longer exists")))
            }
        }
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        ctx.lock_target_and_peer(&self.record).map(drop)
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let record = &self.record;
        let mut watch_keys = host_side_watch_keys(record);
        if let Ok(outer_vlan) = netpipe_host::ownership::find_outer_vlan_name(ctx, record) {
            watch_keys.extend(WatchKey::for_links(&outer_vlan));
        }
        watch_keys.extend(target_watch_keys(record));
        if let Some(peer_end) = record.attachment_seen_from_veth_peer() {
            watch_keys.extend(target_watch_keys(&peer_end));
        }
        watch_keys.extend(switch_or_router_watch_keys(ctx, record));

        // The process that renews the leases keeps its lock file open until it exits.
        let has_requested_leases = !record.leasing.requested_kinds.is_empty();
        if has_requested_leases {
            let lock_file = renewer_process::lock_file_path(ctx, &record.owner);
            watch_keys.push(WatchKey::File(lock_file));
        }
        watch_keys
    }

    fn attachment_record(&self) -> Option<&AttachmentRecord> {
        Some(&self.record)
    }
}

/// Chooses the remedy by the first item of `drift`. Returns `None` if nothing needs doing.
fn choose_remedy_for_attachment_drift(
    record: &AttachmentRecord,
    drift: &[Drift],
) -> Option<DriftRemedy> {
    // The host matches the record, but a command may still have left the record unfinished.
    let Some(first_item) = drift.first() else {
        return record.is_unfinished().then_some(DriftRemedy::Repair);
    };
    Some(match unwrap_peer_drift(first_item) {
        Drift::Stopped(name) => DriftRemedy::Start(record.engine_program(), name.clone()),
        Drift::TargetGone(_) => DriftRemedy::Prune,
        Drift::TargetUnreadable(_) => DriftRemedy::Unknown,
        Drift::Waits(awaited) if !record.is_unfinished() => DriftRemedy::Wait(awaited.clone()),
        _ => DriftRemedy::Repair,
    })
}

fn has_either_end_restarted(drift: &[Drift]) -> bool {
    drift.iter().any(|item| *unwrap_peer_drift(item) == Drift::NewNamespace)
}

/// Unwraps `Drift::Peer`, so that a difference counts alike at either end of a veth pair.
fn unwrap_peer_drift(item: &Drift) -> &Drift {
    match item {
        Drift::Peer(peer_drift) => peer_drift,
        local_drift => local_drift,
    }
}

/// Returns whether only routes are missing, in a CNI network. A plugin that runs after netpipe may
/// have removed them on purpose.
fn is_drift_from_chained_plugin(record: &AttachmentRecord, drift: &[Drift]) -> bool {
    let Some(network) = &record.engine_network else {
        return false;
    };
    let is_missing_route = |item: &Drift| matches!(item, Drift::NoRoute(..));
    network.allows_cni_chaining() && !drift.is_empty() && drift.iter().all(is_missing_route)
}

/// Returns whether `netpipe dhcp release` explains all the drift: a lease was released, and
/// otherwise only routes are missing.
fn is_drift_from_dhcp_release(record: &AttachmentRecord, drift: &[Drift]) -> bool {
    // A lease that netpipe must keep renewed never counts as released.
    if record.leasing.keep_renewed {
        return false;
    }

    let mut has_released_lease = false;
    for item in drift {
        match item {
            Drift::Lease(kind, _) if is_lease_released(record, *kind) => has_released_lease = true,
            // Routes and policy routes disappear together with the leased address.
            Drift::NoRoute(..) | Drift::NoPolicy(_) => {}
            _ => return false,
        }
    }
    has_released_lease
}

/// Returns whether `kind` is a kind of DHCP lease that the record no longer has. An expired lease
/// stays in the record, so it does not count as released.
fn is_lease_released(record: &AttachmentRecord, kind: LeaseKind) -> bool {
    kind != LeaseKind::Slaac && record.leasing.leases_of_kind(kind).next().is_none()
}

fn prune_with_running_target(
    ctx: &Context,
    record: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
) -> Result<Option<PruneOutcome>> {
    if veth::is_peer_target_gone_for_good(ctx, record)? {
        return remove_attachment_without_peer(ctx, TargetPresence::Here(resolved_target), record)
            .map(Some);
    }
    if record.is_unfinished() {
        return recover_unfinished_change(ctx, Some(resolved_target), record).map(Some);
    }
    Ok(None)
}

/// Prunes a locked attachment whose container is stopped, or has been replaced by a new one of the
/// same name. Returns what was done, if anything.
fn prune_with_stopped_target(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<PruneOutcome>> {
    if veth::is_peer_target_gone_for_good(ctx, record)? {
        return remove_attachment_without_peer(ctx, TargetPresence::Gone, record).map(Some);
    }
    if record.is_unfinished() {
        let no_running_target = None;
        return recover_unfinished_change(ctx, no_running_target, record).map(Some);
    }

    // The record stays. Only clean up what the container has left on the host.
    if ovs_side::remove_ovs_port_if_link_is_gone(ctx, record)? {
        let message = "removed its port from Open vSwitch, the target is not running";
        return Ok(Some(PruneOutcome::Other(message.into())));
    }
    if physical_nic::restore_nic_after_stop(ctx, record)? {
        let nic = &record.link;
        let message = format!("`{nic}` is back on the host, the target is not running");
        return Ok(Some(PruneOutcome::Other(message)));
    }
    Ok(None)
}

/// Removes an attachment whose peer's target no longer exists. `presence` describes the
/// attachment's own target.
fn remove_attachment_without_peer(
    ctx: &Context,
    presence: TargetPresence<'_>,
    record: &AttachmentRecord,
) -> Result<PruneOutcome> {
    remove::remove_attachment(ctx, presence, record)?;
    Ok(PruneOutcome::Released("the target of its other end no longer exists"))
}

fn recover_unfinished_change(
    ctx: &Context,
    running_target: Option<&ResolvedTarget>,
    record: &AttachmentRecord,
) -> Result<PruneOutcome> {
    let recovered = recover::complete_or_roll_back(ctx, running_target, record)?;
    Ok(PruneOutcome::Other(recovered.to_string()))
}

fn host_side_watch_keys(record: &AttachmentRecord) -> Vec<WatchKey> {
    let mut watch_keys = WatchKey::for_links([&record.link, record.parent_link()]);
    watch_keys.extend(WatchKey::for_links(&record.host_ifname));

    if let Ok(Some(shim)) = record.host_shim() {
        watch_keys.extend(WatchKey::for_links([&shim.name]));
        watch_keys.push(WatchKey::Routes);
    }

    // If the target is the host itself, the attached interface is a host link too. `Routing` covers
    // the forwarding sysctls in addition to what `Routes` covers.
    if record.is_host_target() {
        watch_keys.extend(WatchKey::for_links([&record.owner.ifname]));
        watch_keys.push(WatchKey::Routing);
    }
    watch_keys
}

fn target_watch_keys(end: &AttachmentRecord) -> Vec<WatchKey> {
    let target = &end.owner.target;
    let mut watch_keys = Vec::new();
    // A named namespace is a file that can be watched. A path through a PID is left out.
    if !target.is_pid_based()
        && let Some(netns_file) = target.netns_path()
    {
        watch_keys.push(WatchKey::File(netns_file));
    }
    watch_keys.push(WatchKey::Namespace(end.netns_cookie));
    watch_keys.push(WatchKey::Target(target.clone()));
    if let Some(container_id) = &end.container {
        watch_keys.push(WatchKey::Container(container_id.clone()));
    }
    watch_keys
}

fn switch_or_router_watch_keys(ctx: &Context, record: &AttachmentRecord) -> Vec<WatchKey> {
    let mut watch_keys = Vec::new();
    if record.kind == LinkKind::Ovs {
        let database = record.ovs_db.clone().unwrap_or_else(|| ctx.ovsdb_address());
        watch_keys.extend(WatchKey::for_ovsdb(database));
    }
    if record.kind == LinkKind::Routed
        && let Some(tenant) = &record.tenant
    {
        watch_keys.extend(crate::router::netns_file_watch_keys(ctx, tenant));
    }
    watch_keys
}

/// Lists the firewall rules that finished attachments share: one object for the port security of
/// all attachments that have it, and then one for each bridge's accept rules.
pub(super) fn list_port_security_and_bridge_rules(ctx: &Context) -> Result<ReconciledObjects> {
    let mut secured_records = Vec::new();
    let mut bridges = BTreeSet::new();
    for record in ctx.registry()?.attachments()?.records {
        if record.is_unfinished() {
            continue;
        }
        if needs_bridge_rules(&record) {
            bridges.insert(record.link.clone());
        }
        if record.is_port_secured() {
            secured_records.push(record);
        }
    }

    let mut objects = ReconciledObjects::new();
    if !secured_records.is_empty() {
        objects.push(Box::new(PortSecurityAttachments(secured_records)));
    }
    for bridge in bridges {
        objects.push(Box::new(BridgeFirewallRules { bridge }));
    }
    Ok(objects)
}

fn needs_bridge_rules(record: &AttachmentRecord) -> bool {
    record.kind == LinkKind::Bridge && record.firewall && !record.is_unfinished()
}

pub(super) fn list_firewall_objects_of_bridge(
    ctx: &Context,
    bridge: IfName,
) -> Result<ReconciledObjects> {
    let registry = ctx.registry()?;
    for owner in registry.attachment_ids_on_link(&bridge)? {
        if let Ok(Some(record)) = registry.attachment(&owner)
            && needs_bridge_rules(&record)
        {
            return Ok(vec![Box::new(BridgeFirewallRules { bridge })]);
        }
    }
    Ok(Vec::new())
}

/// The start of the label, and so of the key, of a bridge's accept rules.
pub(super) const BRIDGE_RULES_LABEL_PREFIX: &str = "firewall of ";

/// The firewall rules of a bridge that has attachments. A firewall reload affects all of the
/// bridge's attachments alike, so this object needs one comparison instead of one per attachment.
struct BridgeFirewallRules {
    bridge: IfName,
}

impl BridgeFirewallRules {
    /// Returns the accept rules that the bridge needs and lacks. A missing bridge needs none.
    fn list_accept_rules_bridge_lacks(&self, ctx: &Context) -> Result<Vec<BridgeAcceptRule>> {
        let mut netlink = ctx.open_host_netlink()?;
        let Some(bridge) = links::find(&mut netlink, &self.bridge)?.filter(Link::is_bridge) else {
            return Ok(Vec::new());
        };
        let missing = firewall::missing_bridge_accept_rules(&bridge.name, bridge.nf_call)?;
        // Report no missing rules for a bridge without attachment ports: detaching the last
        // attachment removes the rules before the record.
        if missing.is_empty() || linux_bridge::has_attachment_ports(&mut netlink, &bridge.name)? {
            Ok(missing)
        } else {
            Ok(Vec::new())
        }
    }
}

impl ReconciledObject for BridgeFirewallRules {
    fn label(&self) -> String {
        format!("{BRIDGE_RULES_LABEL_PREFIX}{}", self.bridge)
    }

    fn json_id_fields(&self) -> Value {
        json!({ "bridge": self.bridge })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let missing = self.list_accept_rules_bridge_lacks(checker.ctx)?.into_iter();
        let lines = missing.map(|rule| Drift::NoRule(Box::new(rule)).to_string());
        Ok(ObjectDiff::from_lines(lines.collect()))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        let _lock = ctx.lock_bridge(&self.bridge)?;
        let steps = [Step::AddRules(self.list_accept_rules_bridge_lacks(ctx)?)];
        run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)?;
        // Accept rules may not be enough, so warn about other rules that still block the bridge.
        netpipe_host::firewall_check::warn_of_blocking_rules(ctx, |collector| {
            collector.check_bridge(self.bridge.as_str(), &[])
        });
        Ok(())
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        ctx.lock_bridge(&self.bridge).map(drop)
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        WatchKey::for_links([&self.bridge])
    }
}
