//! Attachments with their leases, and the firewall rules that they share.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::object::{Diff, Object, Objects, Remedy, Removal, Topic, Unreadable, objects};
use crate::port_security::SecuredPorts;
use netpipe_attach::change::{recover, remove};
use netpipe_attach::check::{self, Checker};
use netpipe_attach::dhcp::hold;
use netpipe_attach::inspect::drift::{Drift, needs_rebuild};
use netpipe_attach::link::{ovs_side, phys, veth};
use netpipe_base::Result;
use netpipe_context::targets::target_state::{self, Presence, TargetState};
use netpipe_context::undo::run_or_undo;
use netpipe_context::{Context, links};
use netpipe_host::bridge::{self, host_bridge};
use netpipe_plan::Step;
use netpipe_registry::found::{AttachmentList, Broken};
use netpipe_registry::keys;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind, Target, shown};
use netpipe_sys::firewall::{self, BridgeRule};
use netpipe_sys::link::Link;

pub struct Attachment(pub AttachmentRecord);

pub(super) fn of(found: AttachmentList) -> Objects {
    let mut all = objects(found.records.into_iter().map(Attachment).map(Ok));
    for Broken { key, owner, error } in found.broken {
        let owner = owner.as_ref();
        let fields = json!({
            "host": owner.map(|owner| owner.host.as_str()),
            "target": owner.map(|owner| owner.target.to_string()),
            "ifname": owner.map(|owner| owner.ifname.as_str()),
            "key": key,
        });
        let label = shown(&key);
        all.push(Box::new(Unreadable {
            label,
            fields,
            error,
        }));
    }
    all
}

/// Whether all drift comes from `dhcp release`. A lease that has merely expired stays in the record,
/// and one that is held is to be there at all times.
fn is_released(record: &AttachmentRecord, drift: &[Drift]) -> bool {
    let leasing = &record.leasing;
    let is_given_back = |one: &Drift| match one {
        Drift::Lease(kind, _) => *kind != LeaseKind::Slaac && leasing.of(*kind).next().is_none(),
        _ => false,
    };
    let follows = |one: &Drift| matches!(one, Drift::NoRoute(..) | Drift::NoPolicy(_));
    !leasing.held
        && drift.iter().any(is_given_back)
        && drift.iter().all(|one| is_given_back(one) || follows(one))
}

fn diff(record: &AttachmentRecord, drift: &[Drift]) -> Diff {
    let at_either_end = drift.iter().map(|one| match one {
        Drift::Far(far) => &**far,
        near => near,
    });
    let remedy = match at_either_end.clone().next() {
        Some(Drift::Stopped(name)) => Some(Remedy::Start(name.clone())),
        Some(Drift::TargetGone(_)) => Some(Remedy::Prune),
        Some(Drift::Unseen(_)) => Some(Remedy::Unknown),
        Some(_) => Some(Remedy::Repair),
        None => record.is_unfinished().then_some(Remedy::Repair),
    };
    let network = record.engine_network.as_ref();
    let is_chained = network.is_some_and(|network| network.is_chained());
    let is_route = |one: &Drift| matches!(one, Drift::NoRoute(..));
    Diff {
        lines: drift.iter().map(ToString::to_string).collect(),
        remedy,
        rebuild: needs_rebuild(record, drift),
        restarted: at_either_end.clone().any(|one| *one == Drift::NewNamespace),
        may_be_meant: !drift.is_empty()
            && (is_chained && drift.iter().all(is_route) || is_released(record, drift)),
    }
}

impl Object for Attachment {
    fn label(&self) -> String {
        format!("{} {}", self.0.owner.target, self.0.owner.ifname)
    }

    fn key(&self) -> Vec<u8> {
        keys::attachment(&self.0.owner)
    }

    fn fields(&self) -> Value {
        json!({ "target": self.0.owner.target, "ifname": self.0.owner.ifname })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        Ok(diff(&self.0, &checker.drift(&self.0)?))
    }

    fn repair(&self, ctx: &Context, diff: &Diff) -> Result<()> {
        if matches!(self.0.kind, LinkKind::Bridge | LinkKind::Ovs) {
            // Otherwise the attachment would make a plain bridge in the place of the recorded one.
            bridge::repair::revive(ctx, &self.0.link)?;
        }
        check::repair(ctx, &self.0, diff.rebuild)
    }

    fn prune(self: Box<Self>, ctx: &Context) -> Result<Option<Removal>> {
        let Some(locked) = target_state::locked(ctx, &self.0)? else {
            return Ok(None);
        };
        let record = &locked.record;
        let place = match &locked.target_state {
            TargetState::Here(place) => Some(&**place),
            // A repair attaches the container that has its name now, with the same addresses.
            TargetState::Recreated(_) | TargetState::Stopped => None,
            // A namespace has no identity beside itself: with another one in its place, it is gone.
            TargetState::Renewed(_) | TargetState::Gone(_) => {
                recover::release_gone(ctx, record)?;
                return Ok(Some(Removal::Released("the target no longer exists")));
            }
        };
        if veth::is_cut(ctx, record)? {
            let presence = place.map_or(Presence::Gone, Presence::Here);
            remove::record(ctx, presence, record)?;
            return Ok(Some(Removal::Released(
                "the target of its other end no longer exists",
            )));
        }
        if record.is_unfinished() {
            let recovered = recover::recover(ctx, place, record)?;
            return Ok(Some(Removal::Other(recovered.to_string())));
        }
        if place.is_none() && ovs_side::remove_dead_port(ctx, record)? {
            let what = "removed its port from Open vSwitch, the target is not running";
            return Ok(Some(Removal::Other(what.into())));
        }
        let is_back = place.is_none() && phys::rest(ctx, record)?;
        let nic = &record.link;
        let what = format!("`{nic}` is back on the host, the target is not running");
        Ok(is_back.then_some(Removal::Other(what)))
    }

    fn await_commands(&self, ctx: &Context) -> Result<()> {
        ctx.lock_ends(&self.0).map(drop)
    }

    fn topics(&self, ctx: &Context) -> Vec<Topic> {
        let record = &self.0;
        let shim = record.shim().ok().flatten().map(|shim| shim.name);
        let links = [&record.link, record.uplink()].into_iter();
        let mut all = Topic::links(links.chain(&record.host_ifname).chain(&shim));
        all.extend(shim.map(|_| Topic::Routes));
        if record.is_host() {
            all.extend(Topic::links([&record.owner.ifname]));
            all.push(Topic::Routing);
        }
        for end in [Some(record.clone()), record.far()].into_iter().flatten() {
            let target = end.owner.target;
            let is_file = !target.is_of_process() && !matches!(target, Target::Container(_));
            all.extend(target.path().filter(|_| is_file).map(Topic::File));
            all.extend([Topic::Namespace(end.netns_cookie), Topic::Target(target)]);
            all.extend(end.container.map(Topic::Container));
        }
        if record.kind == LinkKind::Ovs {
            let database = record.ovs_db.clone();
            all.extend(Topic::switch(database.unwrap_or_else(|| ctx.ovs_db())));
        }
        if let Some(tenant) = record
            .tenant
            .as_ref()
            .filter(|_| record.kind == LinkKind::Routed)
        {
            all.extend(crate::router::router_file(ctx, tenant));
        }
        if !record.leasing.asks.is_empty() {
            all.push(Topic::File(hold::lock_file(ctx, &record.owner)));
        }
        all
    }

    fn attachment(&self) -> Option<&AttachmentRecord> {
        Some(&self.0)
    }
}

/// The firewall rules of a bridge with attachments. A reload of the firewall concerns all of these
/// alike, so it costs one comparison and not one for each.
struct Rules(IfName);

pub(super) fn rules(ctx: &Context) -> Result<Objects> {
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|one| !one.is_unfinished());
    let secured = Vec::from_iter(records.iter().filter(|it| it.has_port_security()).cloned());
    let mut all = objects((!secured.is_empty()).then_some(Ok(SecuredPorts(secured))));
    records.retain(|one| one.kind == LinkKind::Bridge && one.firewall);
    let bridges: BTreeSet<_> = records.into_iter().map(|record| record.link).collect();
    all.extend(objects(bridges.into_iter().map(Rules).map(Ok)));
    Ok(all)
}

impl Rules {
    fn missing(&self, ctx: &Context) -> Result<Vec<BridgeRule>> {
        let mut netlink = ctx.host_netlink()?;
        let Some(bridge) = links::find(&mut netlink, &self.0)?.filter(Link::is_bridge) else {
            return Ok(Vec::new());
        };
        let missing = firewall::needed(&bridge.name, bridge.nf_call)?;
        // The detach of the last attachment removes the rules before the record.
        match missing.is_empty() || host_bridge::has_attachments(&mut netlink, &bridge.name)? {
            true => Ok(missing),
            false => Ok(Vec::new()),
        }
    }
}

impl Object for Rules {
    fn label(&self) -> String {
        format!("firewall of {}", self.0)
    }

    fn fields(&self) -> Value {
        json!({ "bridge": self.0 })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        let missing = self.missing(checker.ctx)?.into_iter();
        let lines = missing.map(|rule| Drift::NoRule(Box::new(rule)).to_string());
        Ok(Diff::of(lines.collect()))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        let _lock = ctx.lock_bridge(&self.0)?;
        let steps = [Step::AddRules(self.missing(ctx)?)];
        run_or_undo(ctx, &mut ctx.host_netlink()?, &steps)?;
        netpipe_host::firewall::warn(ctx, |survey| survey.bridge(self.0.as_str(), &[]));
        Ok(())
    }

    fn await_commands(&self, ctx: &Context) -> Result<()> {
        ctx.lock_bridge(&self.0).map(drop)
    }

    fn topics(&self, _ctx: &Context) -> Vec<Topic> {
        Topic::links([&self.0])
    }
}
