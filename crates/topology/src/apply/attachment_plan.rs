//! Plans the attachments of a topology file: pairs each with a record (`attachment_matching`), and
//! asks what the pair needs (`attachment_decision`).

use std::collections::BTreeMap;
use std::time::Duration;

pub(super) use super::attachment_decision::{AttachmentAction, may_replace};
pub(super) use super::attachment_matching::match_requests_to_records;

use super::attachment_decision::{
    ExplainedAttachmentAction, decide_attachment_action, gives_up_ports,
};
use super::link_lookup::file_item_to_attach_request;
use super::snapshot::HostRecordsSnapshot;
use super::{ApplyOptions, ApplyReport, ChangeAction, ResourceChange, ResourceKind};
use netpipe_attach::attach::decision::AttachDecision;
use netpipe_attach::check::DriftChecker;
use netpipe_base::{Error, Result};
use netpipe_lookup::target::canonicalize_netns_path;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::guard::GuardSetters;
use netpipe_spec::topology::AttachmentItem;
use netpipe_spec::{AttachRequest, IfName, Target, Topology, join_with_commas};
use netpipe_tenants::ipam::network;

#[derive(Debug)]
pub(super) struct AttachmentTask {
    pub request: AttachRequest,
    pub action: AttachmentAction,
    /// The existing record that the request was paired with, if any.
    pub record: Option<AttachmentRecord>,
    /// What the plan expects of an existing attachment. The attach decides again under the lock.
    pub decision: Option<AttachDecision>,
    /// Whether the published ports that the file omits may go to other attachments.
    pub gives_up_ports: bool,
    pub change: ResourceChange,
}

#[derive(Debug)]
pub(super) struct TargetChangePlan {
    pub resolved_target: Result<ResolvedTarget>,
    /// How long to wait for the target's container to run. `None` means not to wait.
    pub wait: Option<Duration>,
    /// The target's attachments that need a change, in file order.
    pub tasks: Vec<AttachmentTask>,
    /// The unchanged attachments with guards that the file names, and whose setter is not recorded.
    pub adoptions: Vec<(AttachmentRecord, GuardSetters)>,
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
        if !plan.tasks.is_empty() || !plan.adoptions.is_empty() {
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
        let index = *group_indexes.entry(target.clone()).or_insert(groups.len());
        match groups.get_mut(index) {
            Some((_, items)) => items.push(item),
            None => groups.push((target.clone(), vec![item])),
        }
    }
    groups
}

fn plan_attachments_of_target(
    host_records: &HostRecordsSnapshot<'_>,
    checker: &mut DriftChecker<'_>,
    target: &Target,
    items: &[&AttachmentItem],
) -> TargetChangePlan {
    let wait = longest_container_wait(items, host_records.options);
    let resolved_target = host_records.ctx.resolve_target(target, wait);
    let requests: Vec<Result<AttachRequest>> =
        items.iter().map(|item| build_request(host_records, item)).collect();

    // The records are filed under the resolved target, which may be spelled differently from the
    // file's.
    let canonical_target =
        resolved_target.as_ref().map_or(target, |resolved_target| &resolved_target.target);
    let records = host_records.attachments.get(canonical_target).cloned().unwrap_or_default();
    let record_indexes = match_requests_to_records(host_records, &requests, &records);

    // Read the target's state from the kernel once, for all of its attachments.
    let kernel_state = TargetKernelState::load(checker, resolved_target.as_ref().ok(), &records);
    let mut tasks = Vec::new();
    for (position, request) in requests.into_iter().enumerate() {
        let record = record_indexes[position].map(|index| &records[index]);
        tasks.push(plan_one_attachment(
            host_records,
            checker,
            &kernel_state,
            items[position],
            request,
            record,
        ));
    }

    let is_unchanged =
        |task: &mut AttachmentTask| matches!(task.action, AttachmentAction::Unchanged);
    let adoptions = Vec::from_iter(tasks.extract_if(.., is_unchanged).filter_map(|task| {
        let (record, setters) = (task.record?, task.decision?.desired.guard_setters?);
        let is_owner = record.topology.as_ref() == host_records.ctx.origin.topology_name();
        (is_owner && setters != record.guard_setters).then_some((record, setters))
    }));

    if let Ok(resolved_target) = &resolved_target {
        assign_ifnames_to_new_links(host_records, resolved_target, &records, &mut tasks);
    }
    TargetChangePlan { resolved_target, wait, tasks, adoptions }
}

fn build_request(
    host_records: &HostRecordsSnapshot<'_>,
    item: &AttachmentItem,
) -> Result<AttachRequest> {
    let mut request = file_item_to_attach_request(host_records, item)?;
    move_request_off_pruned_network(host_records, &mut request)?;
    Ok(request)
}

/// Whether the drift checker has loaded a target's state from the kernel.
enum TargetKernelState<'t> {
    Loaded(&'t ResolvedTarget),
    Unreadable(Error),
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
            Err(error) => Self::Unreadable(error),
        }
    }
}

/// Returns the task for one attachment. An error gives a `Rejected` task. Planning then goes on,
/// but the whole target fails when it is applied.
fn plan_one_attachment(
    host_records: &HostRecordsSnapshot<'_>,
    checker: &mut DriftChecker<'_>,
    kernel_state: &TargetKernelState<'_>,
    item: &AttachmentItem,
    request: Result<AttachRequest>,
    record: Option<&AttachmentRecord>,
) -> AttachmentTask {
    let reject = |error: Error| {
        ExplainedAttachmentAction::without_reasons(AttachmentAction::Rejected(error))
    };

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
        (TargetKernelState::Unreadable(error), _) => reject(Error::failed(error.to_string())),
        (TargetKernelState::Loaded(resolved_target), Some(record)) => {
            decide_attachment_action(host_records, checker, resolved_target, &request, record)
                .unwrap_or_else(reject)
        }
        // The request has no record, or its target was not found. In the second case, the plan
        // carries the lookup's error and fails as a whole.
        _ => ExplainedAttachmentAction::without_reasons(AttachmentAction::New),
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

/// Keeps a request out of a network that this apply is about to remove.
///
/// A request that names just a bridge joins the network that is registered for that bridge. If that
/// network is being pruned, the request gets the one that applies without it, by name.
fn move_request_off_pruned_network(
    host_records: &HostRecordsSnapshot<'_>,
    request: &mut AttachRequest,
) -> Result<()> {
    if host_records.pruned_networks.is_empty() || request.no_register || request.network.is_some() {
        return Ok(());
    }

    let mut networks = host_records.network_specs().to_vec();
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

fn build_attachment_task(
    host_records: &HostRecordsSnapshot<'_>,
    request: AttachRequest,
    record: Option<&AttachmentRecord>,
    file_decision: ExplainedAttachmentAction,
) -> AttachmentTask {
    let ExplainedAttachmentAction { action, reasons, decision } = file_decision;
    let gives_up_ports = matches!(action, AttachmentAction::Attach(_))
        && decision.is_some()
        && record.is_some_and(|record| gives_up_ports(host_records, &request, record));
    let change = build_attachment_report_entry(&request, record, &action, reasons);
    AttachmentTask { request, action, record: record.cloned(), decision, gives_up_ports, change }
}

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
    host_records.remove_detached_links_from_snapshot(&resolved_target.target, &mut netns_state);

    // Avoid the names in the target's records, those that the file asks for, and those of the veth
    // ends that other targets' attachments put into this target.
    let mut used_names: Vec<IfName> = records
        .iter()
        .map(|record| record.owner.ifname.clone())
        .chain(tasks.iter().filter_map(|task| task.request.ifname.clone()))
        .collect();
    let veths = host_records.veth_peers.get(&resolved_target.target).into_iter().flatten();
    used_names.extend(veths.map(|(name, _)| name.clone()));

    for task in tasks.iter_mut().filter(|task| is_nameless(task)) {
        let name = netns_state.first_free_ifname(resolved_target, &used_names);
        task.change.name = format!("{} {name}", task.request.target);
        task.request.ifname = Some(name.clone());
        used_names.push(name);
    }
}
