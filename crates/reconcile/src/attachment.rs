//! Reconciles attachments with their DHCP leases, and the firewall rules that a bridge's
//! attachments share. Drift is a difference between an object's record and the host.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::object::{
    DriftRemedy, ObjectDiff, PruneOutcome, ReconciledObject, ReconciledObjects, UnreadableRecord,
    WatchKey, box_as_reconciled_objects,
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
use netpipe_plan::Step;
use netpipe_registry::attachment_list::{AttachmentList, UnreadableAttachment};
use netpipe_registry::keys;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind, Target, escape_and_truncate};
use netpipe_sys::firewall::{self, BridgeAcceptRule};
use netpipe_sys::link::Link;

pub struct AttachmentObject(pub AttachmentRecord);

pub(super) fn attachments_to_reconciled_objects(list: AttachmentList) -> ReconciledObjects {
    let mut objects =
        box_as_reconciled_objects(list.records.into_iter().map(AttachmentObject).map(Ok));
    for UnreadableAttachment { key, owner, error } in list.unreadable {
        let owner = owner.as_ref();
        let fields = json!({
            "host": owner.map(|owner| owner.host.as_str()),
            "target": owner.map(|owner| owner.target.to_string()),
            "ifname": owner.map(|owner| owner.ifname.as_str()),
            "key": key,
        });
        let label = escape_and_truncate(&key);
        objects.push(Box::new(UnreadableRecord {
            label,
            fields,
            error,
        }));
    }
    objects
}

/// Returns whether all the drift was caused by `netpipe dhcp release`. An expired lease does not
/// count as released, because it stays in the record. Neither does a lease that netpipe must keep
/// renewed.
fn is_drift_from_dhcp_release(record: &AttachmentRecord, drift: &[Drift]) -> bool {
    let leasing = &record.leasing;
    let is_released_lease = |item: &Drift| match item {
        Drift::Lease(kind, _) => {
            *kind != LeaseKind::Slaac && leasing.leases_of_kind(*kind).next().is_none()
        }
        _ => false,
    };
    let is_consequence = |item: &Drift| matches!(item, Drift::NoRoute(..) | Drift::NoPolicy(_));
    !leasing.keep_renewed
        && drift.iter().any(is_released_lease)
        && drift
            .iter()
            .all(|item| is_released_lease(item) || is_consequence(item))
}

/// Turns an attachment's drift into a diff. The first item of `drift` decides the remedy.
fn drift_to_diff_with_remedy(record: &AttachmentRecord, drift: &[Drift]) -> ObjectDiff {
    let drift_at_either_end = drift.iter().map(|item| match item {
        Drift::Peer(peer_drift) => &**peer_drift,
        local_drift => local_drift,
    });
    let remedy = match drift_at_either_end.clone().next() {
        Some(Drift::Stopped(name)) => Some(DriftRemedy::Start(name.clone())),
        Some(Drift::TargetGone(_)) => Some(DriftRemedy::Prune),
        Some(Drift::TargetUnreadable(_)) => Some(DriftRemedy::Unknown),
        Some(_) => Some(DriftRemedy::Repair),
        None => record.is_unfinished().then_some(DriftRemedy::Repair),
    };

    let network = record.engine_network.as_ref();
    let is_chained = network.is_some_and(|network| network.allows_cni_chaining());
    let is_route = |item: &Drift| matches!(item, Drift::NoRoute(..));
    let lacks_only_chained_routes = is_chained && drift.iter().all(is_route);
    ObjectDiff {
        lines: drift.iter().map(ToString::to_string).collect(),
        remedy,
        rebuild: needs_new_link(record, drift),
        restarted: drift_at_either_end
            .clone()
            .any(|item| *item == Drift::NewNamespace),
        may_be_intentional: !drift.is_empty()
            && (lacks_only_chained_routes || is_drift_from_dhcp_release(record, drift)),
    }
}

impl ReconciledObject for AttachmentObject {
    fn label(&self) -> String {
        format!("{} {}", self.0.owner.target, self.0.owner.ifname)
    }

    fn unique_key(&self) -> Vec<u8> {
        keys::attachment_key(&self.0.owner)
    }

    fn json_id_fields(&self) -> Value {
        json!({ "target": self.0.owner.target, "ifname": self.0.owner.ifname })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        Ok(drift_to_diff_with_remedy(
            &self.0,
            &checker.find_drift(&self.0)?,
        ))
    }

    fn repair(&self, ctx: &Context, diff: &ObjectDiff) -> Result<()> {
        if matches!(self.0.kind, LinkKind::Bridge | LinkKind::Ovs) {
            // Recreate the recorded bridge first, or repairing the attachment would create a
            // default bridge in its place.
            bridge::repair::recreate_if_missing(ctx, &self.0.link)?;
        }
        check::repair_attachment_and_renewer(ctx, &self.0, diff.rebuild)
    }

    fn prune(self: Box<Self>, ctx: &Context) -> Result<Option<PruneOutcome>> {
        let Some(locked) = target_state::query_and_lock_attachment(ctx, &self.0)? else {
            return Ok(None);
        };
        let record = &locked.record;
        let resolved_target = match &locked.target_state {
            TargetState::Here(resolved_target) => Some(&**resolved_target),
            // Keep the record of a stopped or recreated container. A repair attaches whichever
            // container has the name by then, with the same addresses.
            TargetState::Recreated(_) | TargetState::Stopped => None,
            // Remove the attachment if its target no longer exists. That includes a namespace that
            // was replaced by a new one of the same name.
            TargetState::Renewed(_) | TargetState::Gone(_) => {
                recover::remove_orphaned_attachment(ctx, record)?;
                return Ok(Some(PruneOutcome::Released("the target no longer exists")));
            }
        };

        if veth::is_peer_target_gone_for_good(ctx, record)? {
            let presence = resolved_target.map_or(TargetPresence::Gone, TargetPresence::Here);
            remove::remove_attachment(ctx, presence, record)?;
            return Ok(Some(PruneOutcome::Released(
                "the target of its other end no longer exists",
            )));
        }

        if record.is_unfinished() {
            let recovered = recover::complete_or_roll_back(ctx, resolved_target, record)?;
            return Ok(Some(PruneOutcome::Other(recovered.to_string())));
        }

        if resolved_target.is_none() && ovs_side::remove_dead_port(ctx, record)? {
            let message = "removed its port from Open vSwitch, the target is not running";
            return Ok(Some(PruneOutcome::Other(message.into())));
        }

        let was_restored =
            resolved_target.is_none() && physical_nic::restore_nic_after_stop(ctx, record)?;
        let nic = &record.link;
        let message = format!("`{nic}` is back on the host, the target is not running");
        Ok(was_restored.then_some(PruneOutcome::Other(message)))
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        ctx.lock_target_and_peer(&self.0).map(drop)
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let record = &self.0;
        let shim = record.host_shim().ok().flatten().map(|shim| shim.name);
        let links = [&record.link, record.parent_link()].into_iter();
        let mut watch_keys = WatchKey::for_links(links.chain(&record.host_ifname).chain(&shim));
        watch_keys.extend(shim.map(|_| WatchKey::Routes));

        if record.is_host_target() {
            watch_keys.extend(WatchKey::for_links([&record.owner.ifname]));
            watch_keys.push(WatchKey::Routing);
        }

        // Watch the target at each end of the link.
        let both_ends = [Some(record.clone()), record.peer_view()];
        for end in both_ends.into_iter().flatten() {
            let target = end.owner.target;
            let is_file = !target.is_pid_based() && !matches!(target, Target::Container(_));
            if is_file {
                watch_keys.extend(target.netns_path().map(WatchKey::File));
            }
            watch_keys.extend([
                WatchKey::Namespace(end.netns_cookie),
                WatchKey::Target(target),
            ]);
            watch_keys.extend(end.container.map(WatchKey::Container));
        }

        if record.kind == LinkKind::Ovs {
            let database = record.ovs_db.clone();
            watch_keys.extend(WatchKey::for_ovsdb(
                database.unwrap_or_else(|| ctx.ovsdb_address()),
            ));
        }
        if let Some(tenant) = &record.tenant
            && record.kind == LinkKind::Routed
        {
            watch_keys.extend(crate::router::netns_file_watch_keys(ctx, tenant));
        }
        if !record.leasing.requested_kinds.is_empty() {
            watch_keys.push(WatchKey::File(renewer_process::lock_file_path(
                ctx,
                &record.owner,
            )));
        }
        watch_keys
    }

    fn attachment_record(&self) -> Option<&AttachmentRecord> {
        Some(&self.0)
    }
}

/// The firewall rules of a bridge that has attachments. A firewall reload affects all of the
/// bridge's attachments alike, so this object needs one comparison instead of one per attachment.
struct BridgeFirewallRules(IfName);

pub(super) fn list_port_security_and_bridge_rules(ctx: &Context) -> Result<ReconciledObjects> {
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|record| !record.is_unfinished());
    let secured = Vec::from_iter(
        records
            .iter()
            .filter(|record| record.has_port_security())
            .cloned(),
    );
    let mut objects = box_as_reconciled_objects(
        (!secured.is_empty()).then_some(Ok(PortSecurityAttachments(secured))),
    );

    records.retain(|record| record.kind == LinkKind::Bridge && record.firewall);
    let bridges: BTreeSet<_> = records.into_iter().map(|record| record.link).collect();
    objects.extend(box_as_reconciled_objects(
        bridges.into_iter().map(BridgeFirewallRules).map(Ok),
    ));
    Ok(objects)
}

impl BridgeFirewallRules {
    fn find_missing(&self, ctx: &Context) -> Result<Vec<BridgeAcceptRule>> {
        let mut netlink = ctx.open_host_netlink()?;
        let Some(bridge) = links::find(&mut netlink, &self.0)?.filter(Link::is_bridge) else {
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
        format!("firewall of {}", self.0)
    }

    fn json_id_fields(&self) -> Value {
        json!({ "bridge": self.0 })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let missing = self.find_missing(checker.ctx)?.into_iter();
        let lines = missing.map(|rule| Drift::NoRule(Box::new(rule)).to_string());
        Ok(ObjectDiff::from_lines(lines.collect()))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        let _lock = ctx.lock_bridge(&self.0)?;
        let steps = [Step::AddRules(self.find_missing(ctx)?)];
        run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)?;
        netpipe_host::firewall_check::warn_of_blocking_rules(ctx, |collector| {
            collector.check_bridge(self.0.as_str(), &[])
        });
        Ok(())
    }

    fn wait_for_running_commands(&self, ctx: &Context) -> Result<()> {
        ctx.lock_bridge(&self.0).map(drop)
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        WatchKey::for_links([&self.0])
    }
}
