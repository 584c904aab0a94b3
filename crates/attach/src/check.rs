//! Finds and repairs drift between attachment records and the kernel.

use std::collections::BTreeMap;

use crate::change::repair::NetAdminRepairMode;
use crate::change::{recover, repair};
use crate::dhcp::renewer_process;
use crate::inspect::drift::Drift;
use crate::inspect::host_view::HostLinkSnapshot;
use crate::inspect::{list_sysctl_keys_of_records, self_managed};
use crate::{inherited_settings, network_change};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::hints::spelling;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::renamed;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_exec::dns::docker_dns_guard::DockerDnsRejectTableState;
use netpipe_host::dns::bypass_guard;
use netpipe_lookup::net_admin::NetnsInodeAndMainPid;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_registry::attachment_list::AttachmentList;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_spec::{IfName, NetworkName, Target, escape_and_truncate};
use netpipe_tenants::ComparisonDepth;

#[derive(Debug)]
pub struct AttachmentDrift {
    pub record: AttachmentRecord,
    pub drift: Vec<Drift>,
}

/// The identity of an attachment's namespace. Attachments that share it are checked with one read.
fn group_key_for_recorded_netns(record: &AttachmentRecord) -> impl PartialEq {
    let target = (&record.owner.target, &record.container, &record.engine);
    let cookies = (record.netns_cookie, record.host_cookie);
    (target, &record.boot_id, cookies)
}

struct TargetSnapshot {
    inside: NetnsSnapshot,
    guard: DockerDnsRejectTableState,
    processes: Option<NetnsInodeAndMainPid>,
    records: Vec<AttachmentRecord>,
}

/// A target's snapshot, or the reason why it cannot be read.
type TargetSnapshotResult = std::result::Result<TargetSnapshot, Drift>;

fn read_target_snapshot(
    resolved_target: &ResolvedTarget,
    records: Vec<AttachmentRecord>,
) -> Result<TargetSnapshotResult> {
    let (inside, _) = NetnsSnapshot::read(&resolved_target.netns, |_| {
        list_sysctl_keys_of_records(&records)
    })?;
    let guard = if records.iter().any(|record| record.router_port.is_some()) {
        DockerDnsRejectTableState::read(&resolved_target.netns)?
    } else {
        DockerDnsRejectTableState::default()
    };
    Ok(Ok(TargetSnapshot {
        inside,
        guard,
        processes: resolved_target.container_processes(),
        records,
    }))
}

/// Compares attachments with the kernel. Shared facts are read once, until something is repaired.
pub struct DriftChecker<'a> {
    pub ctx: &'a Context,
    pub depth: ComparisonDepth,
    /// All attachments of the host, if the caller has read them. It spares a read for each target.
    pub records: Option<Vec<AttachmentRecord>>,
    /// Whether one dump of all links of the host pays.
    is_for_many: bool,
    host: Option<HostLinkSnapshot<'a>>,
    target: Option<(AttachmentRecord, TargetSnapshotResult)>,
    networks: BTreeMap<NetworkName, Option<NetworkRecord>>,
    /// The unreachable engines, each with its error.
    silent: Vec<(Option<String>, String)>,
}

impl<'a> DriftChecker<'a> {
    pub fn new(ctx: &'a Context) -> Self {
        Self {
            ctx,
            depth: ComparisonDepth::Whole,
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
    pub fn for_single_attachment(ctx: &'a Context) -> Self {
        Self {
            is_for_many: false,
            ..Self::new(ctx)
        }
    }

    /// Drops the facts, because the host is about to change.
    pub fn clear_cache(&mut self) {
        (self.host, self.target, self.records) = (None, None, None);
        self.networks.clear();
    }

    /// Reads a target that the caller has found already, with its records, so that neither engine
    /// nor store is asked again.
    pub fn preload_target(
        &mut self,
        resolved_target: &ResolvedTarget,
        records: &[AttachmentRecord],
    ) -> Result<()> {
        if let Some(record) = records
            .iter()
            .find(|one| one.container == resolved_target.container)
        {
            self.target = Some((
                record.clone(),
                read_target_snapshot(resolved_target, records.to_vec())?,
            ));
        }
        Ok(())
    }

    /// Compares one attachment. A target that cannot be read counts as a drift, so that it does not
    /// hide the others.
    pub fn find_drift(&mut self, record: &AttachmentRecord) -> Result<Vec<Drift>> {
        Ok(match self.compare_with_kernel(record) {
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => return Err(error),
            Err(error) => vec![Drift::Unseen(error.to_string())],
            // A missing lease holder matters only if link and lease are intact.
            Ok(drift)
                if drift.is_empty() && renewer_process::is_renewer_missing(self.ctx, record) =>
            {
                vec![Drift::NoHolder]
            }
            Ok(drift) => drift,
        })
    }

    fn compare_with_kernel(&mut self, record: &AttachmentRecord) -> Result<Vec<Drift>> {
        let last = match self.target.take() {
            Some(last)
                if group_key_for_recorded_netns(&last.0)
                    == group_key_for_recorded_netns(record) =>
            {
                last
            }
            _ => (record.clone(), self.resolve_and_read_target(record)?),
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
            Some(host) => host.read_host_side(record)?,
            None if self.is_for_many => self
                .host
                .insert(HostLinkSnapshot::read(self.ctx)?)
                .read_host_side(record)?,
            None => {
                let mut record = record.clone();
                record.firewall = false;
                crate::inspect::read_host_side(
                    self.ctx,
                    &mut self.ctx.open_host_netlink()?,
                    &record,
                )?
            }
        };
        let mut found = self_managed::find_drift_unless_self_managed(
            self.ctx,
            processes.as_ref(),
            record,
            records,
            &side,
            inside,
        )?;
        if found.is_empty() {
            let difference = bypass_guard::find_docker_dns_block_drift(self.ctx, record, guard)?;
            found.extend(difference.map(|is_needed| Drift::DnsGuard { is_needed }));
        }
        found.extend(self.compare_with_network(record)?);
        Ok(found)
    }

    fn compare_with_network(&mut self, record: &AttachmentRecord) -> Result<Option<Drift>> {
        let Some(name) = record.network.clone() else {
            return Ok(None);
        };
        let read = || inherited_settings::read_attachment_network_record(self.ctx, record);
        let Some(network) = self.networks.entry(name).or_insert_with(read) else {
            return Ok(None);
        };

        if inherited_settings::is_on_old_bridge_or_vlan(self.ctx, record, network)? {
            return Ok(Some(Drift::LeftBehind));
        }
        let updated = inherited_settings::plan_record_matching_network(self.ctx, record, network)?;
        Ok(updated.map(|it| {
            Drift::NetworkChanged(inherited_settings::describe_inherited_changes(record, &it))
        }))
    }

    fn resolve_and_read_target(
        &mut self,
        record: &AttachmentRecord,
    ) -> Result<TargetSnapshotResult> {
        let target = &record.owner.target;
        let of_engine = matches!(target, Target::Container(_));
        let mut silent = self.silent.iter().filter(|_| of_engine);
        if let Some((_, why)) = silent.find(|(engine, _)| *engine == record.engine) {
            return Ok(Err(Drift::Unseen(why.clone())));
        }
        let target_state =
            target_state::query_for_record(self.ctx, record).inspect_err(|error| {
                if of_engine && error.kind() == ErrorKind::Unreachable {
                    self.silent.push((record.engine.clone(), error.to_string()));
                }
            })?;
        if matches!(target_state, TargetState::Stopped) {
            let name = (!record.awaits_engine_move()).then(|| target.to_string());
            return Ok(Err(Drift::Stopped(name)));
        }
        let place = match target_state.into_resolved_or_reason(target) {
            Ok(place) => place,
            Err(why) => return Ok(Err(Drift::TargetGone(why))),
        };
        let is_own = |it: &&AttachmentRecord| it.owner.target == *target;
        match &self.records {
            Some(all) => read_target_snapshot(&place, all.iter().filter(is_own).cloned().collect()),
            None => read_target_snapshot(
                &place,
                self.ctx
                    .registry()?
                    .attachment_list_of_target(target)?
                    .records,
            ),
        }
    }
}

/// A target's attachments with their drift. Warns about unreadable records.
pub fn list_attachments_with_drift(
    ctx: &Context,
    target: &Target,
    ifname: Option<&IfName>,
) -> Result<Vec<AttachmentDrift>> {
    let registry = ctx.registry()?;
    let name = ctx.recorded_target_name(target)?;
    let found = registry.attachment_list_of_target(&name)?;
    let is_asked = |name: &IfName| ifname.is_none_or(|asked| asked == name);
    let mut records = found.records;
    records.retain(|record| is_asked(&record.owner.ifname));
    // Include the veth pairs that end here, under their near ends.
    let is_end = |record: &AttachmentRecord| {
        let peer = record.peer.as_ref();
        peer.is_some_and(|peer| is_asked(&peer.ifname))
    };
    records.extend(
        registry
            .attachments_with_peer_in(&name)?
            .into_iter()
            .filter(is_end),
    );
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
        let there = ctx.resolve_target(target, None).is_ok();
        let network = target.to_string().parse().ok().filter(|_| !there);
        let is_network = network.is_some_and(|name| {
            matches!(ctx.registry().and_then(|it| it.network(&name)), Ok(Some(_)))
        });
        return Err(
            match spelling::find_similar_target(ctx, target).filter(|_| !there) {
                _ if is_network => {
                    nothing.with_hint(format!("for the network: netpipe network show {target}"))
                }
                Some(near) => {
                    nothing.with_hint(format!("did you mean `{}`?", escape_and_truncate(&near)))
                }
                None => nothing.with_hint("`netpipe list` shows all attachments"),
            },
        );
    }
    renamed::warn_of_renamed_containers(ctx, &records);
    let mut checker = DriftChecker::new(ctx);
    let checked = |record| {
        checker
            .find_drift(&record)
            .map(|drift| AttachmentDrift { record, drift })
    };
    records.into_iter().map(checked).collect()
}

/// Whether a record's target is a running container with `NET_ADMIN`.
pub fn has_net_admin(ctx: &Context, record: &AttachmentRecord) -> bool {
    let Ok(TargetState::Here(place)) = target_state::query_for_record(ctx, record) else {
        return false;
    };
    place
        .container_processes()
        .is_some_and(|it| it.has_net_admin())
}

/// The records to check: all of this host's, or one target's.
pub fn load_attachments_to_check(ctx: &Context, target: Option<&Target>) -> Result<AttachmentList> {
    let found = match target {
        Some(target) => {
            let name = ctx.recorded_target_name(target)?;
            let mut found = ctx.registry()?.attachment_list_of_target(&name)?;
            found
                .records
                .extend(ctx.registry()?.attachments_with_peer_in(&name)?);
            if found.records.is_empty() && found.broken.is_empty() {
                spelling::reject_unknown_target(ctx, target)?;
            }
            found
        }
        None => ctx.registry()?.attachments()?,
    };
    renamed::warn_of_renamed_containers(ctx, &found.records);
    Ok(found)
}

/// Makes the kernel match an attachment's record, and restarts its lease holder. `rebuild` means
/// that the link is recreated, which ends the old link's holder.
pub fn repair_attachment_and_renewer(
    ctx: &Context,
    record: &AttachmentRecord,
    rebuild: bool,
) -> Result<()> {
    lock_and_repair_attachment(ctx, record)?;
    // An engine writes the resolv.conf anew for a container that starts again.
    if rebuild
        && record.container.is_some()
        && let Some(mut now) = ctx.registry()?.attachment(&record.owner)?
    {
        crate::change::resolv_conf::add_netpipe_nameserver(ctx, &mut now);
    }
    renewer_process::restart_if_needed(ctx, &record.owner, rebuild)?;

    let repaired = ctx.registry()?.attachment(&record.owner)?;
    repaired.map_or(Ok(()), |it| {
        network_change::sync_member_with_network(ctx, &it)
    })
}

fn lock_and_repair_attachment(ctx: &Context, seen: &AttachmentRecord) -> Result<()> {
    let Some(locked) = target_state::query_and_lock_attachment(ctx, seen)? else {
        return Err(Error::failed("it was detached meanwhile"));
    };
    let record = &locked.record;
    let place = locked
        .target_state
        .into_resolved_or_error(&record.owner.target);
    let place = &*place.map_err(Error::into_generic_failure)?;
    let record = if record.is_unfinished() {
        match recover::complete_or_roll_back(ctx, Some(place), record)?.into_remaining_record() {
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
    let records = ctx
        .registry()?
        .attachment_list_of_target(&record.owner.target)?
        .records;
    let mut site = OpenTarget::open_for_record(ctx, place, &record)?;
    repair::repair_attachment(ctx, &mut site, &record, &records, NetAdminRepairMode::Skip).map(drop)
}
