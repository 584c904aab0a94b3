//! The part of `netpipe apply -f site.yaml` and `netpipe plan` that decides what each attachment
//! needs.
//!
//! An *attachment* is an interface that netpipe gives to a *target*, which is a container or a
//! namespace. The file, called a *topology*, lists them as requests, and netpipe keeps a *record*
//! of each one that exists. So three things are compared: the file, the record and the kernel.
//! `plan_attachments` is the entry point.
//!
//! First each request is paired with a record (`match_requests_to_records`). That is easy if the
//! file names the interface, and otherwise takes some guessing. Then `decide_attachment_action`
//! chooses an action for each pair. Suppose `eth1` of `web` is recorded with `10.0.0.5/24`:
//!
//! - The file contradicts the record, as with another bridge: `Replace`. That is allowed if this
//!   topology created the attachment, or with `--replace`. Otherwise: `Rejected`.
//! - The file adds `10.0.0.6/24`: `Reattach`, which runs the attach command again.
//! - The file agrees, but someone has deleted the address by hand, which is called *drift*:
//!   `Repair`.
//! - The file sets other traffic shaping, and none of the above applies: `Reshape`.
//! - The file changes just the access lists or services: `Update`.
//!
//! A setting that the record has and the file omits normally stays. With `--prune` it is removed,
//! which the code calls pruning settings. `PruneMode::Settings` is the same for the option
//! `--exact` of a single command.

use std::collections::BTreeMap;
use std::time::Duration;

use ipnetwork::IpNetwork;

use super::link_lookup::file_item_to_attach_request;
use super::snapshot::HostRecordsSnapshot;
use super::{ApplyOptions, ApplyReport, ChangeAction, PruneMode, ResourceChange, ResourceKind};
use netpipe_attach::access::labels;
use netpipe_attach::attach::compare::{self, AttachRequestDiff, diff_request_against_record};
use netpipe_attach::attach::omitted_options;
use netpipe_attach::check::DriftChecker;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_lookup::target::canonicalize_netns_path;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_reconcile::DriftRemedy;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::topology::AttachmentItem;
use netpipe_spec::{
    AccessLists, AttachRequest, IfName, ServiceName, Target, Topology, TrafficShape,
    join_with_commas,
};
use netpipe_tenants::ipam::network;

/// The action that one attachment of a file needs.
#[derive(Debug)]
pub(super) enum AttachmentAction {
    Unchanged,
    New,
    /// The record matches the file, but the kernel's state differs from the record.
    Repair,
    /// The attach command must run again, to add something that the record lacks or to recover an
    /// unfinished change.
    Reattach,
    /// The attachment gets exactly the request's settings, in place if possible.
    Replace,
    /// The attachment's traffic shaping differs from the file, and nothing needs an attach.
    Reshape,
    /// Only the attachment's access lists or services differ from the file.
    Update,
    /// The attachment cannot be applied, for this reason. The whole target then fails.
    Rejected(Error),
}

/// An action, with the differences that call for it as phrases for the user.
struct Decision {
    action: AttachmentAction,
    reasons: Vec<String>,
}

impl Decision {
    fn without_reasons(action: AttachmentAction) -> Self {
        Self {
            action,
            reasons: Vec::new(),
        }
    }
}

/// One attachment of a file, with the action that it needs.
#[derive(Debug)]
pub(super) struct AttachmentTask {
    pub request: AttachRequest,
    pub action: AttachmentAction,
    /// The existing record that the request was paired with, if any.
    pub record: Option<AttachmentRecord>,
    /// The new access lists, or `None` if the lists stay the same. The lists are set before
    /// `action` runs.
    pub lists: Option<AccessLists>,
    /// The new services, or `None` if the services stay the same. The services are changed in
    /// place.
    pub services: Option<Vec<ServiceName>>,
    /// The entry for the report or the dry run.
    pub change: ResourceChange,
}

/// The changes that one target needs.
#[derive(Debug)]
pub(super) struct TargetChangePlan {
    /// The resolved target, or the error that resolving it gave.
    pub resolved_target: Result<ResolvedTarget>,
    /// How long to wait for the target's container to run. `None` means not to wait.
    pub wait: Option<Duration>,
    /// The target's attachments that need a change, in file order.
    pub tasks: Vec<AttachmentTask>,
}

/// Plans the changes for all attachments of a file, and adds the number of unchanged attachments to
/// `report`.
pub(super) fn plan_attachments(
    host_records: &HostRecordsSnapshot<'_>,
    report: &mut ApplyReport,
) -> Vec<TargetChangePlan> {
    let mut plans = Vec::new();
    let mut checker = DriftChecker::new(host_records.ctx);

    for (target, items) in group_by_target(host_records.topology) {
        // On a signal, only stop planning. The caller that runs or shows the plans reports the
        // interruption.
        if host_records.ctx.interrupt.fail_if_interrupted().is_err() {
            break;
        }

        let plan = plan_attachments_of_target(host_records, &mut checker, &target, &items);
        report.unchanged += items.len() - plan.tasks.len();
        if !plan.tasks.is_empty() {
            plans.push(plan);
        }
    }
    plans
}

/// Groups the file's attachments by target, in file order. Different paths of one network namespace
/// count as one target.
pub(super) fn group_by_target(topology: &Topology) -> Vec<(Target, Vec<&AttachmentItem>)> {
    let mut groups: Vec<(Target, Vec<&AttachmentItem>)> = Vec::new();
    let mut group_indexes: BTreeMap<Target, usize> = BTreeMap::new();
    let mut canonical_targets: BTreeMap<&Target, Target> = BTreeMap::new();

    for item in &topology.attachments {
        let requested_target = &item.request.target;
        let target = canonical_targets
            .entry(requested_target)
            .or_insert_with(|| canonicalize_netns_path(requested_target));
        // A target that has not been seen yet gets the next index, for which no group exists so
        // far.
        let index = *group_indexes.entry(target.clone()).or_insert(groups.len());
        match groups.get_mut(index) {
            Some((_, items)) => items.push(item),
            None => groups.push((target.clone(), vec![item])),
        }
    }
    groups
}

/// Plans the changes for the `items` of one target. Waits for the target's container if requested.
fn plan_attachments_of_target(
    host_records: &HostRecordsSnapshot<'_>,
    checker: &mut DriftChecker<'_>,
    target: &Target,
    items: &[&AttachmentItem],
) -> TargetChangePlan {
    let wait = longest_container_wait(items, host_records.options);
    let resolved_target = host_records.ctx.resolve_target(target, wait);
    let requests: Vec<Result<AttachRequest>> = items
        .iter()
        .map(|item| build_request(host_records, item))
        .collect();

    // The records are filed under the resolved target, which may be spelled differently from the
    // file's.
    let canonical_target = resolved_target
        .as_ref()
        .map_or(target, |resolved_target| &resolved_target.target);
    let records = host_records
        .attachments
        .get(canonical_target)
        .cloned()
        .unwrap_or_default();
    let record_indexes = match_requests_to_records(host_records, &requests, &records);

    // Read the target's state from the kernel once, for all of its attachments.
    let kernel_state = TargetKernelState::load(checker, resolved_target.as_ref().ok(), &records);
    let mut tasks = Vec::new();
    for (position, request) in requests.into_iter().enumerate() {
        let record = record_indexes[position].map(|index| &records[index]);
        tasks.extend(plan_one_attachment(
            host_records,
            checker,
            &kernel_state,
            items[position],
            request,
            record,
        ));
    }

    if let Ok(resolved_target) = &resolved_target {
        assign_ifnames_to_new_links(host_records, resolved_target, &records, &mut tasks);
    }
    TargetChangePlan {
        resolved_target,
        wait,
        tasks,
    }
}

/// Turns one entry of the file into the request that `netpipe attach` would get.
fn build_request(
    host_records: &HostRecordsSnapshot<'_>,
    item: &AttachmentItem,
) -> Result<AttachRequest> {
    let mut request = file_item_to_attach_request(host_records, item)?;
    move_request_off_pruned_network(host_records, &mut request)?;
    Ok(request)
}

/// Decides the action for an attachment that has a record.
///
/// The first two checks come before any comparison, because in those cases the record does not
/// describe a finished attachment of this container.
fn decide_attachment_action(
    host_records: &HostRecordsSnapshot<'_>,
    checker: &mut DriftChecker<'_>,
    resolved_target: &ResolvedTarget,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Result<Decision> {
    // If the container has been recreated under the same name, the record describes an interface of
    // its predecessor.
    if resolved_target.container != record.container {
        return Ok(Decision {
            action: AttachmentAction::Reattach,
            reasons: vec!["it belongs to an earlier container".into()],
        });
    }
    // An unfinished record means that a command is changing this attachment, or was killed while
    // doing so.
    if record.is_unfinished() {
        return Ok(decide_for_unfinished_record(host_records, request, record));
    }

    let differences = FileDifferences::find(host_records, request, record);
    let is_replaceable = may_replace(host_records, request, record);
    if needs_replacement(host_records, request, record, &differences) {
        if !is_replaceable {
            return Err(not_owned_error(record, &differences.settings.conflicts));
        }
        return Ok(Decision {
            action: AttachmentAction::Replace,
            reasons: differences.into_reasons(),
        });
    }
    // Access lists and services can change without a new link, but one topology must not change
    // those of another topology's attachment. An attachment that a plain command created is not
    // protected in this way.
    if !differences.lists_and_services.is_empty() && record.topology.is_some() && !is_replaceable {
        return Err(not_owned_error(record, &differences.lists_and_services));
    }

    decide_without_replacement(checker, request, record, differences)
}

/// Whether the drift checker has loaded a target's state from the kernel.
enum TargetKernelState<'t> {
    Loaded(&'t ResolvedTarget),
    Unreadable(&'t ResolvedTarget, Error),
    TargetNotFound,
}

impl<'t> TargetKernelState<'t> {
    fn load(
        checker: &mut DriftChecker<'_>,
        resolved_target: Option<&'t ResolvedTarget>,
        records: &[AttachmentRecord],
    ) -> Self {
        let Some(resolved_target) = resolved_target else {
            return Self::TargetNotFound;
        };
        match checker.preload_target(resolved_target, records) {
            Ok(()) => Self::Loaded(resolved_target),
            Err(error) => Self::Unreadable(resolved_target, error),
        }
    }

    fn resolved_target(&self) -> Option<&'t ResolvedTarget> {
        match self {
            Self::Loaded(target) | Self::Unreadable(target, _) => Some(*target),
            Self::TargetNotFound => None,
        }
    }
}

/// Returns the task for one attachment, or `None` if it is unchanged. An error gives a `Rejected`
/// task. Planning then goes on, but the whole target fails when it is applied.
fn plan_one_attachment(
    host_records: &HostRecordsSnapshot<'_>,
    checker: &mut DriftChecker<'_>,
    kernel_state: &TargetKernelState<'_>,
    item: &AttachmentItem,
    request: Result<AttachRequest>,
    record: Option<&AttachmentRecord>,
) -> Option<AttachmentTask> {
    let reject = |error: Error| Decision::without_reasons(AttachmentAction::Rejected(error));

    let request = request.and_then(|request| {
        with_label_access_lists(host_records.ctx, kernel_state.resolved_target(), request)
    });
    // If no request could be built, reject the attachment, and use the file's entry as it stands to
    // describe it.
    let request = match request {
        Ok(request) => request,
        Err(error) => {
            return build_attachment_task(
                host_records,
                item.request.clone(),
                record,
                reject(error),
            );
        }
    };

    let decision = match (kernel_state, record) {
        (TargetKernelState::Unreadable(_, error), _) => reject(Error::failed(error.to_string())),
        (TargetKernelState::Loaded(resolved_target), Some(record)) => {
            decide_attachment_action(host_records, checker, resolved_target, &request, record)
                .unwrap_or_else(reject)
        }
        // The request has no record, or its target was not found. In the second case, the plan
        // carries the lookup's error and fails as a whole.
        _ => Decision::without_reasons(AttachmentAction::New),
    };
    build_attachment_task(host_records, request, record, decision)
}

/// Returns the longest time to wait for a target's container that its attachments or the options
/// request.
fn longest_container_wait(items: &[&AttachmentItem], options: &ApplyOptions) -> Option<Duration> {
    items
        .iter()
        .filter_map(|item| item.wait)
        .map(|seconds| Duration::from_secs(seconds.into()))
        .chain(options.wait)
        .max()
}

/// Adds the access lists from the container's labels, such as `netpipe.in`, to the request. The
/// file does not repeat them, so pruning would otherwise remove them.
fn with_label_access_lists(
    ctx: &Context,
    resolved_target: Option<&ResolvedTarget>,
    mut request: AttachRequest,
) -> Result<AttachRequest> {
    if let Some(resolved_target) = resolved_target {
        let AccessLists { inbound, outbound } =
            labels::merge_option_and_label_lists(ctx, resolved_target, request.access_lists())?;
        (request.config.inbound, request.config.outbound) = (inbound, outbound);
    }
    Ok(request)
}

/// Keeps a request out of a network that this apply is about to remove.
///
/// A request that names just a bridge joins the network that is registered for that bridge. If that
/// network is being pruned, the request gets the one that applies without it, by name.
fn move_request_off_pruned_network(
    host_records: &HostRecordsSnapshot<'_>,
    request: &mut AttachRequest,
) -> Result<()> {
    // Nothing needs choosing if no network is pruned, or the request has opted out of registration,
    // or it names its network itself.
    if host_records.pruned_networks.is_empty() || request.no_register || request.network.is_some() {
        return Ok(());
    }

    let mut networks = host_records.network_specs();
    let current_network =
        network::choose_network_name_by_link_and_vlan(&networks, request, &request.link.name)?;
    // If the request would land in a network that is about to be pruned, choose again among the
    // remaining networks. A veth pair to another target (`peer`) is left as it is.
    if host_records.pruned_networks.contains(&current_network) && request.peer.is_none() {
        networks.retain(|(name, _)| !host_records.pruned_networks.contains(name));
        let next_network =
            network::choose_network_name_by_link_and_vlan(&networks, request, &request.link.name)?;
        // With no other network to choose, the lookup returns a name derived from the link, which
        // may be the same name again. Then name no network.
        request.network =
            Some(next_network).filter(|next_network| *next_network != current_network);
    }
    Ok(())
}

/// Builds the task for a request, or returns `None` if the attachment is unchanged.
fn build_attachment_task(
    host_records: &HostRecordsSnapshot<'_>,
    mut request: AttachRequest,
    record: Option<&AttachmentRecord>,
    Decision { action, reasons }: Decision,
) -> Option<AttachmentTask> {
    if matches!(action, AttachmentAction::Unchanged) {
        return None;
    }

    // Work out the new access lists and services. When the attachment is replaced, they go into the
    // attach request. For any other action, they are changed in a separate step.
    let mut lists = None;
    let mut services = None;
    match (&action, record) {
        (AttachmentAction::Replace, Some(record)) => {
            // Without `--prune`, a replacement keeps the traffic shaping and port security that the
            // file does not mention.
            if host_records.options.prune == PruneMode::No {
                request = compare::with_previous_shape_and_security(&request, record);
            }
            let AccessLists { inbound, outbound } =
                desired_access_lists(host_records, &request, record);
            (request.config.inbound, request.config.outbound) = (inbound, outbound);
            request.config.services = desired_services(host_records, &request, record);
        }
        (AttachmentAction::Rejected(_), _) | (_, None) => {}
        // Plan no separate change for a record with an interrupted operation. The attach recovers
        // that record, and then sets the access lists from the file.
        (_, Some(record)) if record.is_unfinished() => {}
        (_, Some(record)) => {
            // `None` stands for no change, so keep the desired values only if they differ from the
            // record's.
            lists = Some(desired_access_lists(host_records, &request, record))
                .filter(|desired| *desired != record.own_access_lists());
            services = Some(desired_services(host_records, &request, record))
                .filter(|names| *names != record.service_names());
        }
    }

    let change = build_attachment_report_entry(&request, record, &action, reasons);
    Some(AttachmentTask {
        request,
        action,
        record: record.cloned(),
        lists,
        services,
        change,
    })
}

/// Returns the access lists that an attachment is to have: the file's lists and, unless settings
/// are pruned, the record's lists for directions that the file omits.
fn desired_access_lists(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> AccessLists {
    if host_records.should_prune_settings_of(record.topology.as_ref()) {
        // Only the file's lists apply. If the target is the host, a missing inbound list means that
        // nothing is allowed in.
        request
            .access_lists()
            .with_host_default_deny(&request.target)
    } else {
        request
            .access_lists()
            .with_defaults(record.own_access_lists())
    }
}

/// Returns the services that an attachment is to have: the file's services, or else the record's
/// unless settings are pruned. Services that come from a container's labels are never pruned.
pub(super) fn desired_services(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Vec<ServiceName> {
    // `at_start` is set if the container itself requested the link when it started. Its services
    // then come from its labels, which the file cannot know about.
    if host_records.should_prune_settings_of(record.topology.as_ref()) && record.at_start.is_none()
    {
        request.services.clone()
    } else {
        compare::compute_desired_services(request, record)
    }
}

/// Builds the entry that names and describes the attachment in the report or the dry run.
fn build_attachment_report_entry(
    request: &AttachRequest,
    record: Option<&AttachmentRecord>,
    action: &AttachmentAction,
    reasons: Vec<String>,
) -> ResourceChange {
    let ifname = record.map(|record| &record.owner.ifname);
    let name = match ifname.or(request.ifname.as_ref()) {
        Some(ifname) => format!("{} {ifname}", request.target),
        None => request.target.to_string(),
    };
    let action = match (action, record) {
        (AttachmentAction::New, _) | (_, None) => ChangeAction::Add,
        _ => ChangeAction::Change,
    };

    ResourceChange {
        action,
        kind: ResourceKind::Attachment,
        name,
        what: format!(
            "in {} with {}",
            request.format_link_arg(),
            join_with_commas(&request.addresses)
        ),
        reasons,
    }
}

/// A criterion by which a request is paired with a record.
#[derive(Clone, Copy)]
enum MatchingPass {
    /// Pairs a request with the record whose interface name the request specifies.
    Ifname,
    /// Pairs a request with a record that already satisfies the request.
    Satisfied,
    /// Pairs a request with a record that differs only in the prefix lengths of its addresses.
    PrefixLength,
    /// Pairs a request with a record that would otherwise be pruned, and that can be changed in
    /// place to match.
    Reuse,
}

impl MatchingPass {
    /// The passes, from the strictest to the loosest.
    const ALL: [Self; 4] = [
        Self::Ifname,
        Self::Satisfied,
        Self::PrefixLength,
        Self::Reuse,
    ];

    fn accepts(
        self,
        host_records: &HostRecordsSnapshot<'_>,
        request: &AttachRequest,
        record: &AttachmentRecord,
    ) -> bool {
        // A request that names its interface takes part in the first pass alone, and a request
        // without a name in the other three.
        match (self, &request.ifname) {
            (Self::Ifname, Some(ifname)) => record.owner.ifname == *ifname,
            (Self::Satisfied, None) => compare::link_satisfies_request(request, record),
            (Self::PrefixLength, None) => {
                diff_request_against_record(request, record).only_prefix_lengths_conflict()
            }
            (Self::Reuse, None) => can_reuse_pruned_attachment(host_records, request, record),
            _ => false,
        }
    }
}

/// Decides which existing attachment of a target each request is about. Returns each request's
/// index in `records`, or `None` if it has no partner.
///
/// Each record is used at most once. All requests go through the strictest pass before the next is
/// tried, so that a loose match cannot take a record that another request fits better.
pub(super) fn match_requests_to_records(
    host_records: &HostRecordsSnapshot<'_>,
    requests: &[Result<AttachRequest>],
    records: &[AttachmentRecord],
) -> Vec<Option<usize>> {
    let mut is_matched = vec![false; records.len()];
    let mut record_indexes = vec![None; requests.len()];

    for pass in MatchingPass::ALL {
        for (request, record_index) in requests.iter().zip(&mut record_indexes) {
            let Ok(request) = request else { continue };
            if record_index.is_some() {
                continue;
            }

            *record_index = (0..records.len()).find(|&index| {
                !is_matched[index] && pass.accepts(host_records, request, &records[index])
            });
            if let Some(index) = *record_index {
                is_matched[index] = true;
            }
        }
    }
    record_indexes
}

/// Returns whether an attachment that would be pruned can instead be changed in place to match the
/// request.
///
/// This spares the container a new interface when the file just changes an address. It is
/// impossible if another attachment needs the old addresses, or if the attachment's network
/// changes. The attachment must then be removed first, and only pruning runs early enough for that.
fn can_reuse_pruned_attachment(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    // The attachment would be pruned if left unpaired, and this apply is allowed to change it.
    host_records.should_prune_settings_of(record.topology.as_ref())
        && may_replace(host_records, request, record)
        && !blocks_other_attachment(host_records, request, record)
        && is_network_left_unchanged(host_records, record)
        && omitted_options::can_change_in_place(
            request,
            record,
            &host_records.networks_after_apply(),
        )
}

/// Returns whether another attachment in the file needs an address that `record` has now and
/// `request` gives up. For an attachment of the same target, needing any address in the same subnet
/// counts too.
fn blocks_other_attachment(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    let mut freed_addresses = record.addresses.clone();
    freed_addresses.retain(|freed_address| {
        request
            .static_addresses()
            .all(|address| address.ip != *freed_address)
    });
    let mut other_requests = host_records
        .topology
        .attachments
        .iter()
        .map(|item| &item.request);
    other_requests.any(|other| needs_freed_address(other, request, &freed_addresses))
}

/// Returns whether the request `other` needs one of the addresses that `request` frees.
fn needs_freed_address(
    other: &AttachRequest,
    request: &AttachRequest,
    freed_addresses: &[IpNetwork],
) -> bool {
    // A sibling is another request for the same target. `other` may be `request` itself, which is
    // told apart by having the same addresses.
    let is_sibling = other.target == request.target && other.addresses != request.addresses;
    for ip in other.static_ips_of_both_ends() {
        for freed in freed_addresses {
            if ip == freed.ip() || (is_sibling && freed.contains(ip)) {
                return true;
            }
        }
    }
    false
}

/// Returns whether the apply neither creates, changes nor prunes the attachment's network.
fn is_network_left_unchanged(
    host_records: &HostRecordsSnapshot<'_>,
    record: &AttachmentRecord,
) -> bool {
    let Some(name) = &record.network else {
        return true;
    };

    let networks = &host_records.topology.networks;
    let declared = networks.iter().find(|network| network.name == *name);
    match (host_records.find_network(name), declared) {
        (Some(registered), Some(declared)) => registered.spec == declared.request.spec,
        // The file does not list the network, so it stays as it is unless it is pruned.
        (Some(registered), None) => {
            !host_records.should_prune_settings_of(registered.topology.as_ref())
        }
        // The network has no record yet, so a declaration in the file would create it.
        (None, declared) => declared.is_none(),
    }
}

/// Builds the error for an attachment that would have to be recreated, but does not belong to this
/// topology.
fn not_owned_error(record: &AttachmentRecord, conflicts: &[String]) -> Error {
    let error = Error::conflict(format!(
        "`{}` of `{}` is already attached, and {}",
        record.owner.ifname,
        record.owner.target,
        conflicts.join("; ")
    ));
    let error = match &record.topology {
        Some(other) => error.with_hint(format!("it belongs to the topology `{other}`")),
        None => error.with_hint("it does not belong to this topology"),
    };
    error.with_hint("pass --replace to change it, or another ifname")
}

/// Describes the addresses and leases that the file asks for and the record lacks. An empty result
/// means that none is missing.
fn describe_addresses_to_add(diff: &AttachRequestDiff) -> Vec<String> {
    let mut missing: Vec<String> = diff
        .addresses
        .iter()
        .map(|ip| format!("it has no address {ip}"))
        .collect();
    if diff.needs_auto_address {
        missing.push("it has no address chosen by netpipe".into());
    }
    missing.extend(
        diff.missing_leases
            .iter()
            .map(|kind| kind.as_str())
            .map(|kind| format!("it does not request {kind}")),
    );
    missing
}

/// Compares a request with its record. If settings are pruned, any setting beyond the request and
/// its network counts as a conflict too.
fn diff_including_pruned_settings(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> AttachRequestDiff {
    let mut diff = diff_request_against_record(request, record);

    // When pruning, add the settings that the record has and the file omits, and the minor options,
    // such as `--same-subnet`, that a plain attach does not compare.
    if host_records.should_prune_settings_of(record.topology.as_ref()) {
        let networks = host_records.network_specs();
        diff.conflicts
            .extend(omitted_options::describe_unrequested_settings(
                host_records.ctx,
                request,
                record,
                &networks,
            ));
        diff.conflicts
            .extend(omitted_options::describe_unmet_minor_options(
                request, record,
            ));
        // Only with `--exact`, also compare whether each setting is explicit or inherited from the
        // network. An exported file cannot express that difference, and applying such a file must
        // change nothing.
        if diff.conflicts.is_empty() && host_records.options.prune == PruneMode::Settings {
            diff.conflicts = omitted_options::describe_setting_origin_mismatches(request, record);
        }
    }

    // Force a replacement if the attachment changes its service while it shares a published port
    // with another backend. Changing the backends one by one would leave two services on that port,
    // which is not allowed.
    let changes_service =
        record.published_ports_service() != desired_services(host_records, request, record).first();
    if changes_service && shares_port_with_other_backend(host_records, record) {
        let conflict = "it shares a port with another backend of its service";
        diff.conflicts.push(conflict.into());
    }
    diff
}

/// Returns whether the attachment is a service backend, and another attachment on this host
/// publishes one of its ports.
fn shares_port_with_other_backend(
    host_records: &HostRecordsSnapshot<'_>,
    record: &AttachmentRecord,
) -> bool {
    let conflicts_with_record = |port| {
        record
            .publish
            .iter()
            .any(|own_port| own_port.conflicting_host_port(port).is_some())
    };
    let mut all_records = host_records.attachments.values().flatten();
    record.backend.is_some()
        && all_records.any(|other| {
            other.owner != record.owner && other.publish.iter().any(conflicts_with_record)
        })
}

/// Returns whether the attachment may be recreated: it belongs to this topology, or `replace` is
/// set for the apply or the attachment.
pub(super) fn may_replace(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    host_records.is_owned_by_topology(record.topology.as_ref())
        || host_records.options.replace
        || request.replace
}

/// Returns whether the attachment will be replaced with exactly the request's settings, judging by
/// its record.
pub(super) fn will_overwrite_conflicting_settings(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    may_replace(host_records, request, record)
        && !diff_including_pruned_settings(host_records, request, record)
            .conflicts
            .is_empty()
}

/// Chooses `Replace` or `Reattach` for a record with an interrupted operation, because both recover
/// the record first.
fn decide_for_unfinished_record(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Decision {
    let action = if gets_exact_settings(host_records, request, record) {
        AttachmentAction::Replace
    } else {
        AttachmentAction::Reattach
    };
    Decision {
        action,
        reasons: vec![format!("it is {}", record.state_label())],
    }
}

/// Returns whether the attachment is to have the file's settings and no others.
fn gets_exact_settings(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    host_records.should_prune_settings_of(record.topology.as_ref())
        && may_replace(host_records, request, record)
}

/// How an attachment's record differs from the file.
struct FileDifferences {
    /// The link's settings: conflicts, which need a replacement, and addresses to add.
    settings: AttachRequestDiff,
    /// A phrase for each difference in the access lists or services.
    lists_and_services: Vec<String>,
    /// A phrase for a difference in the traffic shaping.
    shaping: Option<String>,
}

impl FileDifferences {
    fn find(
        host_records: &HostRecordsSnapshot<'_>,
        request: &AttachRequest,
        record: &AttachmentRecord,
    ) -> Self {
        let prunes_settings = host_records.should_prune_settings_of(record.topology.as_ref());
        Self {
            settings: diff_including_pruned_settings(host_records, request, record),
            lists_and_services: describe_list_and_service_differences(
                host_records,
                request,
                record,
            ),
            shaping: describe_shape_difference(request, record, prunes_settings),
        }
    }

    fn into_reasons(self) -> Vec<String> {
        let missing_addresses = describe_addresses_to_add(&self.settings);
        [
            self.settings.conflicts,
            missing_addresses,
            self.lists_and_services,
            Vec::from_iter(self.shaping),
        ]
        .concat()
    }
}

/// Returns whether the action must be `Replace`, which changes the link in place if it can.
fn needs_replacement(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    differences: &FileDifferences,
) -> bool {
    if !differences.settings.conflicts.is_empty() {
        return true;
    }

    // Nothing conflicts, but the file may add addresses, or change lists or services. When pruning,
    // prefer an in-place change to running the attach again: an in-place change also updates the
    // routes of addresses and services, and is finished after a crash.
    let has_changes =
        differences.settings.adds_addresses() || !differences.lists_and_services.is_empty();
    has_changes
        && gets_exact_settings(host_records, request, record)
        && omitted_options::can_change_in_place(request, record, &host_records.network_specs())
}

/// Decides the action for a record that does not contradict the file, by also comparing the record
/// with the kernel.
fn decide_without_replacement(
    checker: &mut DriftChecker<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    differences: FileDifferences,
) -> Result<Decision> {
    let drift = netpipe_reconcile::compare_object_with_host(
        checker,
        &netpipe_reconcile::AttachmentObject {
            record: record.clone(),
        },
    )?;
    let mut reasons = describe_addresses_to_add(&differences.settings);

    // Choose between a repair and an attach, in case something needs to be done. A repair only
    // restores what the record says, and does not know the file. So an attach is needed if the file
    // adds addresses or turns address probing off, or if it names the interface of a restarted
    // container whose name the user had not chosen before (`named`).
    let pins_ifname = drift.restarted && request.ifname.is_some() && record.named != Some(true);
    let turns_probing_off = request.no_probe && !record.leasing.no_probe;
    let adds_addresses = !reasons.is_empty();
    let needs_attach = pins_ifname || turns_probing_off || adds_addresses;
    let can_repair = matches!(drift.remedy, Some(DriftRemedy::Repair)) && !needs_attach;
    reasons.extend(drift.lines);

    // So far, `reasons` has the missing addresses and the drift. Without either, the link is left
    // as it is, even if the file turns probing off. Only the shaping, the lists or the services
    // then call for a change.
    let action = if !reasons.is_empty() {
        if can_repair {
            AttachmentAction::Repair
        } else {
            AttachmentAction::Reattach
        }
    } else if let Some(reason) = differences.shaping {
        reasons.push(reason);
        AttachmentAction::Reshape
    } else if !differences.lists_and_services.is_empty() {
        AttachmentAction::Update
    } else {
        AttachmentAction::Unchanged
    };
    reasons.extend(differences.lists_and_services);
    Ok(Decision { action, reasons })
}

/// Describes how the attachment's access lists and services differ from those that it is to have.
fn describe_list_and_service_differences(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Vec<String> {
    let lists = desired_access_lists(host_records, request, record);
    let mut differences = record.own_access_lists().describe_differences(&lists);

    let services = desired_services(host_records, request, record);
    if let Some(difference) =
        ServiceName::describe_list_difference(&record.service_names(), &services)
    {
        differences.push(difference);
    }
    differences
}

/// Describes how the traffic shaping of an attachment or its peer differs from the request, or
/// returns `None`.
///
/// Shaping that the request omits is a difference only with `prunes_settings`.
fn describe_shape_difference(
    request: &AttachRequest,
    record: &AttachmentRecord,
    prunes_settings: bool,
) -> Option<String> {
    let describe =
        |actual: Option<TrafficShape>, desired: Option<TrafficShape>| match (actual, desired) {
            (Some(actual), Some(desired)) if actual != desired => {
                Some(format!("its traffic shaping is {actual}, not {desired}"))
            }
            (None, Some(_)) => Some("it has no traffic shaping".to_owned()),
            (Some(actual), None) if prunes_settings => {
                Some(format!("its traffic shaping is {actual}"))
            }
            _ => None,
        };

    let peers = record.peer.as_ref().zip(request.peer.as_ref());
    describe(record.shape, request.shape)
        .or_else(|| peers.and_then(|(actual, desired)| describe(actual.shape, desired.shape)))
}

/// Chooses interface names for new attachments in advance, if they could otherwise be confused with
/// each other or with an existing attachment of the same target.
fn assign_ifnames_to_new_links(
    host_records: &HostRecordsSnapshot<'_>,
    resolved_target: &ResolvedTarget,
    records: &[AttachmentRecord],
    tasks: &mut [AttachmentTask],
) {
    let is_nameless = |task: &AttachmentTask| {
        matches!(task.action, AttachmentAction::New) && task.request.ifname.is_none()
    };
    let nameless_count = tasks.iter().filter(|task| is_nameless(task)).count();
    // A single new attachment on a target without any others cannot be mistaken for anything, so
    // the attach may choose its name.
    if nameless_count == 0 || (nameless_count == 1 && records.is_empty()) {
        return;
    }

    let Ok((mut netns_state, _)) = NetnsSnapshot::read(&resolved_target.netns, |_| Vec::new())
    else {
        // Ignore the error here: the attach will report it.
        return;
    };
    host_records.hide_detached_links(&resolved_target.target, &mut netns_state);

    // Avoid the names in the target's records, those that the file asks for, and those of the veth
    // ends that other targets' attachments put into this target.
    let mut used_names: Vec<IfName> = records
        .iter()
        .map(|record| record.owner.ifname.clone())
        .chain(tasks.iter().filter_map(|task| task.request.ifname.clone()))
        .collect();
    let veths = host_records
        .veth_peers
        .get(&resolved_target.target)
        .into_iter()
        .flatten();
    used_names.extend(veths.map(|(name, _)| name.clone()));

    for task in tasks.iter_mut().filter(|task| is_nameless(task)) {
        let name = netns_state.first_free_ifname(resolved_target, &used_names);
        task.change.name = format!("{} {name}", task.request.target);
        task.request.ifname = Some(name.clone());
        used_names.push(name);
    }
}
