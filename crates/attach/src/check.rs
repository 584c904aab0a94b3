//! Finds and repairs drift between attachment records and the kernel.

use std::collections::BTreeMap;

use crate::change::repair::InsideRepair;
use crate::change::{recover, repair};
use crate::dhcp::hold;
use crate::inspect::drift::Drift;
use crate::inspect::host_view::HostView;
use crate::inspect::{self_managed, settings_of};
use crate::{inherited, network_change};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_context::hints::spelling;
use netpipe_context::targets::renamed;
use netpipe_context::targets::site::Site;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_exec::dns::guard::Guard;
use netpipe_host::dns::guard;
use netpipe_registry::found::AttachmentList;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_resolve::processes::NetnsProcesses;
use netpipe_resolve::{Inside, Place};
use netpipe_spec::{IfName, NetworkName, Target, shown};
use netpipe_tenants::Depth;

#[derive(Debug)]
pub struct Checked {
    pub record: AttachmentRecord,
    pub drift: Vec<Drift>,
}

/// The identity of an attachment's namespace. Attachments that share it are checked with one read.
fn namespace(record: &AttachmentRecord) -> impl PartialEq {
    let target = (&record.owner.target, &record.container, &record.engine);
    let cookies = (record.netns_cookie, record.host_cookie);
    (target, &record.boot_id, cookies)
}

struct TargetSnapshot {
    inside: Inside,
    guard: Guard,
    processes: Option<NetnsProcesses>,
    records: Vec<AttachmentRecord>,
}

/// A target's snapshot, or the reason why it cannot be read.
type Looked = std::result::Result<TargetSnapshot, Drift>;

fn look(place: &Place, records: Vec<AttachmentRecord>) -> Result<Looked> {
    let (inside, _) = Inside::read(&place.netns, |_| settings_of(&records))?;
    let guard = match records.iter().any(|record| record.router_port.is_some()) {
        true => Guard::read(&place.netns)?,
        false => Guard::default(),
    };
    Ok(Ok(TargetSnapshot {
        inside,
        guard,
        processes: place.container_processes(),
        records,
    }))
}

/// Compares attachments with the kernel. Shared facts are read once, until something is repaired.
pub struct Checker<'a> {
    pub ctx: &'a Context,
    pub depth: Depth,
    /// All attachments of the host, if the caller has read them. It spares a read for each target.
    pub records: Option<Vec<AttachmentRecord>>,
    /// Whether one dump of all links of the host pays.
    is_for_many: bool,
    host: Option<HostView<'a>>,
    target: Option<(AttachmentRecord, Looked)>,
    networks: BTreeMap<NetworkName, Option<NetworkRecord>>,
    /// The unreachable engines, each with its error.
    silent: Vec<(Option<String>, String)>,
}

impl<'a> Checker<'a> {
    pub fn new(ctx: &'a Context) -> Self {
        Self {
            ctx,
            depth: Depth::Whole,
            records: None,
            is_for_many: true,
            host: None,
            target: None,
            networks: BTreeMap::new(),
            silent: Vec::new(),
        }
    }

    /// The same for a single attachment. It looks up only the links of that one, and leaves out the
    /// firewall rules that it shares with others.
    pub fn for_one(ctx: &'a Context) -> Self {
        Self {
            is_for_many: false,
            ..Self::new(ctx)
        }
    }

    /// Drops the facts, because the host is about to change.
    pub fn forget(&mut self) {
        (self.host, self.target, self.records) = (None, None, None);
        self.networks.clear();
    }

    /// Reads a target that the caller has found already, with its records, so that neither engine
    /// nor store is asked again.
    pub fn enter(&mut self, place: &Place, records: &[AttachmentRecord]) -> Result<()> {
        if let Some(record) = records.iter().find(|one| one.container == place.container) {
            self.target = Some((record.clone(), look(place, records.to_vec())?));
        }
        Ok(())
    }

    /// Compares one attachment. A target that cannot be read counts as a drift, so that it does not
    /// hide the others.
    pub fn drift(&mut self, record: &AttachmentRecord) -> Result<Vec<Drift>> {
        Ok(match self.differences(record) {
            Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => return Err(error),
            Err(error) => vec![Drift::Unseen(error.to_string())],
            // A missing lease holder matters only if link and lease are intact.
            Ok(drift) if drift.is_empty() && hold::is_missing(self.ctx, record) => {
                vec![Drift::NoHolder]
            }
            Ok(drift) => drift,
        })
    }

    fn differences(&mut self, record: &AttachmentRecord) -> Result<Vec<Drift>> {
        let last = match self.target.take() {
            Some(last) if namespace(&last.0) == namespace(record) => last,
            _ => (record.clone(), self.look_into(record)?),
        };
        let (_, looked) = self.target.insert(last);
        let TargetSnapshot {
            inside,
            guard,
            processes,
            records,
        } = match looked {
            Ok(looked) => looked,
            Err(why) => return Ok(vec![why.clone()]),
        };
        let side = match &mut self.host {
            Some(host) => host.side(record)?,
            None if self.is_for_many => self.host.insert(HostView::read(self.ctx)?).side(record)?,
            None => {
                let mut record = record.clone();
                record.firewall = false;
                crate::inspect::host_side(self.ctx, &mut self.ctx.host_netlink()?, &record)?
            }
        };
        let mut found =
            self_managed::find_drift(self.ctx, processes.as_ref(), record, records, &side, inside)?;
        if found.is_empty() {
            let difference = guard::difference(self.ctx, record, guard)?;
            found.extend(difference.map(|is_needed| Drift::DnsGuard { is_needed }));
        }
        found.extend(self.compare_with_network(record)?);
        Ok(found)
    }

    fn compare_with_network(&mut self, record: &AttachmentRecord) -> Result<Option<Drift>> {
        let Some(name) = record.network.clone() else {
            return Ok(None);
        };
        let read = || inherited::read_network(self.ctx, record);
        let Some(network) = self.networks.entry(name).or_insert_with(read) else {
            return Ok(None);
        };

        if inherited::is_left_behind(self.ctx, record, network)? {
            return Ok(Some(Drift::LeftBehind));
        }
        let updated = inherited::plan_update(self.ctx, record, network)?;
        Ok(updated.map(|it| Drift::NetworkChanged(inherited::describe_update(record, &it))))
    }

    fn look_into(&mut self, record: &AttachmentRecord) -> Result<Looked> {
        let target = &record.owner.target;
        let of_engine = matches!(target, Target::Container(_));
        let mut silent = self.silent.iter().filter(|_| of_engine);
        if let Some((_, why)) = silent.find(|(engine, _)| *engine == record.engine) {
            return Ok(Err(Drift::Unseen(why.clone())));
        }
        let target_state = target_state::of(self.ctx, record).inspect_err(|error| {
            if of_engine && error.kind() == Kind::Unreachable {
                self.silent.push((record.engine.clone(), error.to_string()));
            }
        })?;
        if matches!(target_state, TargetState::Stopped) {
            let name = (!record.awaits_engine()).then(|| target.to_string());
            return Ok(Err(Drift::Stopped(name)));
        }
        let place = match target_state.or_why(target) {
            Ok(place) => place,
            Err(why) => return Ok(Err(Drift::TargetGone(why))),
        };
        let is_own = |it: &&AttachmentRecord| it.owner.target == *target;
        match &self.records {
            Some(all) => look(&place, all.iter().filter(is_own).cloned().collect()),
            None => look(&place, self.ctx.registry()?.all_of_target(target)?.records),
        }
    }
}

/// A target's attachments with their drift. Warns about unreadable records.
pub fn show(ctx: &Context, target: &Target, ifname: Option<&IfName>) -> Result<Vec<Checked>> {
    let registry = ctx.registry()?;
    let name = ctx.recorded(target)?;
    let found = registry.all_of_target(&name)?;
    let is_asked = |name: &IfName| ifname.is_none_or(|asked| asked == name);
    let mut records = found.records;
    records.retain(|record| is_asked(&record.owner.ifname));
    // Include the veth pairs that end here, under their near ends.
    let is_end = |record: &AttachmentRecord| {
        let peer = record.peer.as_ref();
        peer.is_some_and(|peer| is_asked(&peer.ifname))
    };
    records.extend(registry.veth_records_to(&name)?.into_iter().filter(is_end));
    for broken in found.broken {
        match &broken.owner {
            Some(owner) if !is_asked(&owner.ifname) => {}
            _ if records.is_empty() => return Err(broken.error),
            _ => ctx.warn(broken.to_string()),
        }
    }
    if records.is_empty() {
        let what = ifname.map(|name| format!(" `{name}`")).unwrap_or_default();
        let nothing = Error::not_found(format!("nothing is attached to `{target}`{what}"));
        let there = ctx.place(target, None).is_ok();
        let network = target.to_string().parse().ok().filter(|_| !there);
        let is_network = network.is_some_and(|name| {
            matches!(ctx.registry().and_then(|it| it.network(&name)), Ok(Some(_)))
        });
        return Err(match spelling::target(ctx, target).filter(|_| !there) {
            _ if is_network => {
                nothing.hint(format!("for the network: netpipe network show {target}"))
            }
            Some(near) => nothing.hint(format!("did you mean `{}`?", shown(&near))),
            None => nothing.hint("`netpipe list` shows all attachments"),
        });
    }
    renamed::tell(ctx, &records);
    let mut checker = Checker::new(ctx);
    let checked = |record| {
        checker
            .drift(&record)
            .map(|drift| Checked { record, drift })
    };
    records.into_iter().map(checked).collect()
}

/// Whether a record's target is a running container with `NET_ADMIN`.
pub fn has_net_admin(ctx: &Context, record: &AttachmentRecord) -> bool {
    let Ok(TargetState::Here(place)) = target_state::of(ctx, record) else {
        return false;
    };
    place
        .container_processes()
        .is_some_and(|it| it.has_net_admin())
}

/// The records to check: all of this host's, or one target's.
pub fn records(ctx: &Context, target: Option<&Target>) -> Result<AttachmentList> {
    let found = match target {
        Some(target) => {
            let name = ctx.recorded(target)?;
            let mut found = ctx.registry()?.all_of_target(&name)?;
            found
                .records
                .extend(ctx.registry()?.veth_records_to(&name)?);
            if found.records.is_empty() && found.broken.is_empty() {
                spelling::refuse_unknown(ctx, target)?;
            }
            found
        }
        None => ctx.registry()?.attachments()?,
    };
    renamed::tell(ctx, &found.records);
    Ok(found)
}

/// Makes the kernel match an attachment's record, and restarts its lease holder. `rebuild` means
/// that the link is recreated, which ends the old link's holder.
pub fn repair(ctx: &Context, record: &AttachmentRecord, rebuild: bool) -> Result<()> {
    repair_one(ctx, record)?;
    // An engine writes the resolv.conf anew for a container that starts again.
    if rebuild
        && record.container.is_some()
        && let Some(mut now) = ctx.registry()?.attachment(&record.owner)?
    {
        crate::change::resolver::offer(ctx, &mut now);
    }
    hold::resume(ctx, &record.owner, rebuild)?;

    let repaired = ctx.registry()?.attachment(&record.owner)?;
    repaired.map_or(Ok(()), |it| network_change::repair_member(ctx, &it))
}

fn repair_one(ctx: &Context, seen: &AttachmentRecord) -> Result<()> {
    let Some(locked) = target_state::locked(ctx, seen)? else {
        return Err(Error::failed("it was detached meanwhile"));
    };
    let record = &locked.record;
    let place = locked.target_state.or_refuse(&record.owner.target);
    let place = &*place.map_err(Error::as_failed)?;
    let record = if record.is_unfinished() {
        match recover::recover(ctx, Some(place), record)?.remaining() {
            Some(recovered) => recovered,
            // Recovery finished an interrupted detach.
            None if record.detaching => return Ok(()),
            None => {
                return Err(Error::failed(
                    "the command that made it did not finish, so it was rolled back",
                ));
            }
        }
    } else {
        record.clone()
    };
    let records = ctx.registry()?.all_of_target(&record.owner.target)?.records;
    let mut site = Site::recorded(ctx, place, &record)?;
    repair::record(ctx, &mut site, &record, &records, InsideRepair::Skip).map(drop)
}
