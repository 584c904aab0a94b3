//! Finds and repairs the drift of attachments, for `netpipe check`.
//!
//! A host can have many attachments, and reading a target may take a request to its engine. So
//! `DriftChecker` reads the host's links once, keeps the last target that it has read, and does not
//! ask an unreachable engine a second time.

use std::collections::BTreeMap;

use crate::change::repair::NetAdminContainerRepairMode;
use crate::change::{recover, repair};
use crate::dhcp::renewer_process;
use crate::inspect::drift::Drift;
use crate::inspect::host_view::HostLinkSnapshot;
use crate::inspect::{HostSideState, awaited_link, list_sysctl_keys_of_records, self_managed};
use crate::link::mtu::{BridgeMtuLimitCache, copy_record_with_mtus_fitting_bridge};
use crate::{inherited_settings, network_change};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::Context;
use netpipe_context::hints::spelling;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::renamed;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_exec::dns::docker_dns_guard::DockerDnsRejectTableState;
use netpipe_host::bridge::mtu_refit::attachment_mtu_may_need_change;
use netpipe_host::dns::bypass_guard;
use netpipe_lookup::net_admin::ContainerProcessSelector;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_registry::attachment_list::AttachmentList;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_spec::{IfName, NetworkName, Target, escape_and_truncate};
use netpipe_tenants::ComparisonDepth;
use netpipe_tenants::access::container_guard::{self, GuardTableState};

#[derive(Debug)]
pub struct AttachmentDrift {
    pub record: AttachmentRecord,
    pub drift: Vec<Drift>,
}

struct TargetSnapshot {
    netns_state: NetnsSnapshot,
    /// The state of the nftables table that blocks Docker's DNS server in the target.
    dns_reject_table: DockerDnsRejectTableState,
    access_guard: GuardTableState,
    /// The container's namespace inode and main process, if known.
    processes: Option<ContainerProcessSelector>,
    records: Vec<AttachmentRecord>,
}

enum TargetReading {
    Snapshot(Box<TargetSnapshot>),
    /// There is no snapshot, and the drift says why.
    Unavailable(Drift),
}

struct CachedTarget {
    /// One of the target's records, which identifies its namespace.
    record: AttachmentRecord,
    reading: TargetReading,
}

struct UnreachableEngine {
    /// The `engine` field of the records of its containers.
    engine: Option<String>,
    error_message: String,
}

/// Compares attachments with the kernel. Host and target state is cached, so call `clear_cache`
/// before a repair.
pub struct DriftChecker<'a> {
    pub ctx: &'a Context,
    /// How thoroughly the checker's users compare routers. The methods in this file do not read it.
    pub depth: ComparisonDepth,
    /// All attachments of the host, if the caller has already read them. This saves a store read
    /// for each target.
    pub records: Option<Vec<AttachmentRecord>>,
    /// Whether to read a bridge's ports even if its MTU is the attachment's. Only that shows a port
    /// which holds the bridge down.
    pub lists_bridge_ports: bool,
    /// Whether to dump all host links at once, which is faster when many attachments are checked.
    dumps_all_links: bool,
    /// The host's links, dumped on first use if `dumps_all_links` is set.
    host: Option<HostLinkSnapshot<'a>>,
    /// The target that was read last. Its other attachments reuse the snapshot.
    target: Option<CachedTarget>,
    /// The network records that were read so far. `None` if a record could not be found.
    networks: BTreeMap<NetworkName, Option<NetworkRecord>>,
    /// The engines that have failed to answer. Their other containers get the same error without
    /// another attempt.
    unreachable_engines: Vec<UnreachableEngine>,
    mtu_fits: BridgeMtuLimitCache,
}

impl<'a> DriftChecker<'a> {
    pub fn new(ctx: &'a Context) -> Self {
        Self {
            ctx,
            depth: ComparisonDepth::Full,
            records: None,
            lists_bridge_ports: true,
            dumps_all_links: true,
            host: None,
            target: None,
            networks: BTreeMap::new(),
            unreachable_engines: Vec::new(),
            mtu_fits: BridgeMtuLimitCache::default(),
        }
    }

    /// Creates a checker for a single attachment. It looks up only that attachment's links, and
    /// skips the firewall rules that are shared with other attachments.
    pub fn for_single_attachment(ctx: &'a Context) -> Self {
        Self { lists_bridge_ports: false, dumps_all_links: false, ..Self::new(ctx) }
    }

    /// Drops the cached kernel state and records. Call this before changing the host. Unreachable
    /// engines are still remembered.
    pub fn clear_cache(&mut self) {
        (self.host, self.target, self.records) = (None, None, None);
        self.networks.clear();
        self.mtu_fits = BridgeMtuLimitCache::default();
    }

    /// Reads a target that the caller has already resolved, so that neither the engine nor the
    /// store is queried again.
    pub fn preload_target(
        &mut self,
        resolved_target: &ResolvedTarget,
        records: &[AttachmentRecord],
    ) -> Result<()> {
        // The cache needs one of this container's records as its key. Records of an earlier
        // container with the same name do not count.
        if let Some(record) =
            records.iter().find(|record| record.container == resolved_target.container)
        {
            self.target = Some(CachedTarget {
                record: record.clone(),
                reading: read_target_snapshot(resolved_target, records.to_vec())?,
            });
        }
        Ok(())
    }

    /// Compares one attachment with the kernel. An empty list means that all is well.
    ///
    /// Any error but an interruption is reported as `Drift::TargetUnreadable`, so that the other
    /// attachments are still checked.
    pub fn find_drift(&mut self, record: &AttachmentRecord) -> Result<Vec<Drift>> {
        let drift = match self.compare_with_kernel(record) {
            Ok(drift) => drift,
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => {
                return Err(error);
            }
            Err(error) => return Ok(vec![Drift::TargetUnreadable(error.to_string())]),
        };

        // The absence of the process that renews the DHCP leases is reported only if nothing else
        // is wrong.
        if drift.is_empty() && renewer_process::is_renewer_missing(self.ctx, record) {
            return Ok(vec![Drift::NoRenewer]);
        }
        Ok(drift)
    }

    fn compare_with_kernel(&mut self, record: &AttachmentRecord) -> Result<Vec<Drift>> {
        // The target is taken out of the cache and put back below, because the comparison borrows
        // `self` mutably too.
        let mut target = self.take_cached_or_read_target(record)?;
        let result = match &mut target.reading {
            TargetReading::Snapshot(snapshot) => self.compare_with_snapshot(record, snapshot),
            TargetReading::Unavailable(reason) => Ok(vec![reason.clone()]),
        };
        self.target = Some(target);
        result
    }

    fn take_cached_or_read_target(&mut self, record: &AttachmentRecord) -> Result<CachedTarget> {
        if let Some(cached) = self.target.take()
            && has_same_netns(&cached.record, record)
        {
            return Ok(cached);
        }
        Ok(CachedTarget { record: record.clone(), reading: self.resolve_and_read_target(record)? })
    }

    fn compare_with_snapshot(
        &mut self,
        record: &AttachmentRecord,
        snapshot: &mut TargetSnapshot,
    ) -> Result<Vec<Drift>> {
        let TargetSnapshot { netns_state, dns_reject_table, access_guard, processes, records } =
            snapshot;
        let host_side = self.read_host_side(record)?;
        let mut drift = self_managed::find_drift_allowing_self_managed_config(
            self.ctx,
            processes.as_ref(),
            record,
            records,
            &host_side,
            netns_state,
        )?;

        let ctx = self.ctx;
        if !drift.is_empty()
            && let Some(awaited) = awaited_link::find(ctx, record, &host_side)?
        {
            return Ok(vec![Drift::Waits(awaited)]);
        }

        if drift.is_empty() {
            drift.extend(self.find_mtu_drift_from_bridge_limits(record));
        }
        let network = self.read_network_record_cached(record);
        // Check the container's nftables tables only if the link is intact.
        if drift.is_empty() {
            let spec = network.map(|network| &network.spec);
            let block_drift =
                bypass_guard::find_docker_dns_block_drift(ctx, record, spec, dns_reject_table)?;
            drift.extend(block_drift.map(|is_needed| Drift::DnsGuard { is_needed }));
            if access_guard.container_filter_table_has_drift(
                ctx,
                (record, spec),
                &netns_state.links,
            )? {
                drift.push(Drift::AccessGuard);
            }
        }
        if let Some(network) = network {
            drift.extend(find_drift_from_network_settings(ctx, record, network)?);
        }
        Ok(drift)
    }

    fn find_mtu_drift_from_bridge_limits(&mut self, record: &AttachmentRecord) -> Option<Drift> {
        let ctx = self.ctx;
        let fitted = if self.dumps_all_links {
            self.mtu_fits.find_record_with_mtus_fitting_bridge(ctx, record)?
        } else if record.kind.is_kind_with_veth_end_on_host()
            && (self.lists_bridge_ports || attachment_mtu_may_need_change(ctx, record).ok()?)
        {
            copy_record_with_mtus_fitting_bridge(ctx, &mut ctx.open_host_netlink().ok()?, record)?
        } else {
            return None;
        };
        Some(match record.host_ifname.clone() {
            Some(port) if fitted.mtu == record.mtu => {
                Drift::UnfitMtu(port, record.port_mtu(), fitted.port_mtu())
            }
            _ => Drift::UnfitMtu(record.owner.ifname.clone(), record.mtu, fitted.mtu),
        })
    }

    fn read_host_side(&mut self, record: &AttachmentRecord) -> Result<HostSideState> {
        if self.dumps_all_links && self.host.is_none() {
            self.host = Some(HostLinkSnapshot::read(self.ctx)?);
        }
        if let Some(host) = &mut self.host {
            return host.read_host_side(record);
        }

        // Skip the firewall rules, which are shared with other attachments.
        let mut without_firewall = record.clone();
        without_firewall.firewall = false;
        let mut netlink = self.ctx.open_host_netlink()?;
        crate::inspect::read_host_side(self.ctx, &mut netlink, &without_firewall)
    }

    /// Returns the record of the attachment's network, which is read once however many attachments
    /// it has. `None` means that the attachment has no network, or that the record was not found.
    fn read_network_record_cached(&mut self, record: &AttachmentRecord) -> Option<&NetworkRecord> {
        let name = record.network.clone()?;
        let read = || inherited_settings::read_attachment_network_record(self.ctx, record);
        self.networks.entry(name).or_insert_with(read).as_ref()
    }

    fn resolve_and_read_target(&mut self, record: &AttachmentRecord) -> Result<TargetReading> {
        if let Some(reason) = self.find_unreachable_engine_reason(record) {
            return Ok(TargetReading::Unavailable(Drift::TargetUnreadable(reason.clone())));
        }

        let target = &record.owner.target;
        let target_state = self.query_target_state(record)?;
        if matches!(target_state, TargetState::Stopped) {
            // Docker moves a link into the container itself, and netpipe learns the container's
            // name once Docker has reported the start. Until then, the drift has no name to show.
            let name = (!record.awaits_engine_move()).then(|| target.to_string());
            return Ok(TargetReading::Unavailable(Drift::Stopped(name)));
        }

        let resolved_target = match target_state.into_resolved_or_reason(target) {
            Ok(resolved_target) => resolved_target,
            Err(reason) => return Ok(TargetReading::Unavailable(Drift::TargetGone(reason))),
        };

        let records = match &self.records {
            Some(all_records) => all_records
                .iter()
                .filter(|attachment| attachment.owner.target == *target)
                .cloned()
                .collect(),
            None => self.ctx.registry()?.attachment_list_of_target(target)?.records,
        };
        read_target_snapshot(&resolved_target, records)
    }

    fn find_unreachable_engine_reason(&self, record: &AttachmentRecord) -> Option<&String> {
        if !matches!(record.owner.target, Target::Container(_)) {
            return None;
        }
        let unreachable = self
            .unreachable_engines
            .iter()
            .find(|unreachable| unreachable.engine == record.engine)?;
        Some(&unreachable.error_message)
    }

    fn query_target_state(&mut self, record: &AttachmentRecord) -> Result<TargetState> {
        let result = target_state::query_for_record(self.ctx, record);
        if let Err(error) = &result
            && error.kind() == ErrorKind::Unreachable
            && matches!(record.owner.target, Target::Container(_))
        {
            self.unreachable_engines.push(UnreachableEngine {
                engine: record.engine.clone(),
                error_message: error.to_string(),
            });
        }
        result
    }
}

fn find_drift_from_network_settings(
    ctx: &Context,
    record: &AttachmentRecord,
    network: &NetworkRecord,
) -> Result<Option<Drift>> {
    if inherited_settings::is_on_old_bridge_or_vlan(ctx, record, network)? {
        return Ok(Some(Drift::NetworkMoved));
    }

    let updated = inherited_settings::plan_record_matching_network(ctx, record, network)?;
    Ok(updated.map(|updated| {
        Drift::NetworkChanged(inherited_settings::describe_inherited_changes(record, &updated))
    }))
}

/// Returns a target's attachments with their drift, or only the attachment `ifname`. Warns about
/// unreadable records, and fails if there is no readable one.
pub fn list_attachments_with_drift(
    ctx: &Context,
    target: &Target,
    ifname: Option<&IfName>,
) -> Result<Vec<AttachmentDrift>> {
    let records = load_selected_records(ctx, target, ifname)?;
    if records.is_empty() {
        return Err(nothing_attached_error(ctx, target, ifname));
    }
    renamed::warn_of_renamed_containers(ctx, &records);

    let mut checker = DriftChecker::new(ctx);
    let mut attachments = Vec::new();
    for record in records {
        let drift = checker.find_drift(&record)?;
        attachments.push(AttachmentDrift { record, drift });
    }
    Ok(attachments)
}

fn load_selected_records(
    ctx: &Context,
    target: &Target,
    ifname: Option<&IfName>,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let recorded_target = ctx.recorded_target_name(target)?;
    let target_list = registry.attachment_list_of_target(&recorded_target)?;
    let is_selected = |name: &IfName| ifname.is_none_or(|selected| selected == name);
    let mut records = target_list.records;
    records.retain(|record| is_selected(&record.owner.ifname));

    // Include the veth pairs whose peer end is in this target: such a pair is recorded under the
    // target that has its first end.
    let has_selected_peer = |record: &AttachmentRecord| {
        let peer = record.peer.as_ref();
        peer.is_some_and(|peer| is_selected(&peer.ifname))
    };
    records.extend(
        registry.attachments_with_peer_in(&recorded_target)?.into_iter().filter(has_selected_peer),
    );

    // A record that cannot be read should not hide the target's other interfaces, so it gets a
    // warning. It becomes an error if there is nothing else to show.
    for unreadable in target_list.unreadable {
        if let Some(owner) = &unreadable.owner
            && !is_selected(&owner.ifname)
        {
            continue;
        }
        if records.is_empty() {
            return Err(unreadable.error);
        }
        ctx.warn(unreadable.to_string());
    }
    Ok(records)
}

/// Returns a key that identifies an attachment's network namespace. Attachments with equal keys are
/// checked against one snapshot.
fn group_key_for_recorded_netns(record: &AttachmentRecord) -> impl PartialEq {
    let target = (&record.owner.target, &record.container, &record.engine);
    let cookies = (record.netns_cookie, record.host_cookie);
    (target, &record.boot_id, cookies)
}

fn has_same_netns(a: &AttachmentRecord, b: &AttachmentRecord) -> bool {
    group_key_for_recorded_netns(a) == group_key_for_recorded_netns(b)
}

/// Reads the links, addresses, routes and sysctls in a target's namespace, once for all of its
/// `records`.
fn read_target_snapshot(
    resolved_target: &ResolvedTarget,
    records: Vec<AttachmentRecord>,
) -> Result<TargetReading> {
    let (netns_state, _) =
        NetnsSnapshot::read(&resolved_target.netns, |_| list_sysctl_keys_of_records(&records))?;
    // The nftables table that blocks Docker's DNS is read if one of the target's links is in a
    // tenant. Other targets are spared the lookup.
    let dns_reject_table = if records.iter().any(|record| record.tenant.is_some()) {
        DockerDnsRejectTableState::read(&resolved_target.netns)?
    } else {
        DockerDnsRejectTableState::default()
    };
    let access_guard = if records.iter().any(container_guard::attachment_may_need_filter_rules) {
        GuardTableState::read(&resolved_target.netns)?
    } else {
        GuardTableState::default()
    };
    let snapshot = TargetSnapshot {
        netns_state,
        dns_reject_table,
        access_guard,
        processes: resolved_target.container_processes(),
        records,
    };
    Ok(TargetReading::Snapshot(Box::new(snapshot)))
}

fn nothing_attached_error(ctx: &Context, target: &Target, ifname: Option<&IfName>) -> Error {
    let ifname_suffix = ifname.map_or_default(|name| format!(" `{name}`"));
    let error = Error::not_found(format!("nothing is attached to `{target}`{ifname_suffix}"));

    let lookup_error = ctx.resolve_target(target, None).err();
    let is_unknown = lookup_error.is_some();
    let is_missing = lookup_error.is_some_and(|error| error.kind() == ErrorKind::NotFound);
    let is_network = is_unknown
        && target.to_string().parse().is_ok_and(|name| {
            matches!(ctx.registry().and_then(|registry| registry.network(&name)), Ok(Some(_)))
        });
    let similar_target = spelling::find_similar_target(ctx, target);

    if is_network {
        error
            .with_hint(format!("to show the network: {}", command!("netpipe network show", target)))
    } else if is_missing && let Some(similar) = &similar_target {
        spelling::misspelled_target_error(target, similar)
    } else if is_unknown && let Some(similar) = similar_target {
        error.with_hint(format!("did you mean `{}`?", escape_and_truncate(&similar)))
    } else {
        error.with_hint("`netpipe list` shows all attachments")
    }
}

/// Loads the records to check: one target's, or all records of this host if `target` is `None`.
pub fn load_attachments_to_check(ctx: &Context, target: Option<&Target>) -> Result<AttachmentList> {
    let list = match target {
        Some(target) => {
            let name = ctx.recorded_target_name(target)?;
            let mut list = ctx.registry()?.attachment_list_of_target(&name)?;
            // Include the veth pairs that are recorded under another target, but have their peer
            // end in this one.
            list.records.extend(ctx.registry()?.attachments_with_peer_in(&name)?);
            // A target without any record may simply have nothing attached, but the user may also
            // have mistyped its name.
            if list.records.is_empty() && list.unreadable.is_empty() {
                spelling::reject_unknown_target(ctx, target)?;
            }
            list
        }
        None => ctx.registry()?.attachments()?,
    };

    renamed::warn_of_renamed_containers(ctx, &list.records);
    Ok(list)
}

/// Makes the kernel match an attachment's record, restarts its DHCP renewer if needed, and applies
/// changes of its network. `rebuild` says that the repair recreates the link, which ends the old
/// link's renewer.
pub fn repair_attachment_and_renewer(
    ctx: &Context,
    record: &AttachmentRecord,
    rebuild: bool,
) -> Result<()> {
    lock_and_repair_attachment(ctx, record)?;

    // The engine rewrites `resolv.conf` when a container restarts, so add the name server again.
    if rebuild
        && record.container.is_some()
        && let Some(mut stored_record) = ctx.registry()?.attachment(&record.owner)?
    {
        crate::change::network_dns::set_up_nameservers(ctx, &mut stored_record);
    }
    renewer_process::restart_renewer_if_missing(ctx, &record.owner, rebuild)?;

    // Last, apply any change of the network's settings to the repaired record, unless it was
    // detached meanwhile.
    match ctx.registry()?.attachment(&record.owner)? {
        Some(repaired) => network_change::sync_attachment_with_its_network(ctx, &repaired),
        None => Ok(()),
    }
}

/// Repairs an attachment under its lock. The record is read again, because another command may have
/// changed it since `unlocked_record` was read.
fn lock_and_repair_attachment(ctx: &Context, unlocked_record: &AttachmentRecord) -> Result<()> {
    let Some(locked) = target_state::query_and_lock_attachment(ctx, unlocked_record)? else {
        return Err(Error::failed("it was detached in the meantime"));
    };
    let record = &locked.record;
    let resolved_target = locked
        .target_state
        .into_resolved_or_error(&record.owner.target)
        .map_err(Error::into_generic_failure)?;
    let Some(record) = recover_if_unfinished(ctx, &resolved_target, record)? else {
        return Ok(());
    };

    let records = ctx.registry()?.attachment_list_of_target(&record.owner.target)?.records;
    let mut open_target = OpenTarget::open_for_record(ctx, &resolved_target, &record)?;
    repair::repair_attachment(
        ctx,
        &mut open_target,
        &record,
        &records,
        NetAdminContainerRepairMode::Skip,
    )
    .map(drop)
}

/// Finishes or undoes an interrupted command, and returns the record that remains. Returns `None` if
/// that command was a detach, so that nothing is left to repair.
fn recover_if_unfinished(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<Option<AttachmentRecord>> {
    if !record.is_unfinished() {
        return Ok(Some(record.clone()));
    }

    let remaining =
        recover::complete_or_roll_back(ctx, Some(resolved_target), record)?.into_remaining_record();
    // The record is gone although nobody was detaching it, so recovery has undone a half-finished
    // attach. The caller must not report that as a repair.
    if remaining.is_none() && !record.detaching {
        return Err(Error::failed(
            "the command that created it did not finish, so it was rolled back",
        ));
    }
    Ok(remaining)
}
