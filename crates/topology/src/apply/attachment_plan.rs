//! Compares a file's attachments with the records, asks the reconciler about the kernel, and
//! decides what each needs.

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

/// The work for one attachment.
#[derive(Debug)]
pub(super) enum AttachmentAction {
    Same,
    New,
    /// It is recorded as the file says, and the kernel differs.
    Repair,
    /// Its record lacks something that a repeated attach adds or recovers.
    Mend,
    /// It gets exactly the settings of the request, in place if possible.
    Replace,
    Reshape,
    /// Only its access lists or its services differ.
    Update,
    Refused(Error),
}

/// One attachment of a file, with its verdict.
#[derive(Debug)]
pub(super) struct AttachmentTask {
    pub request: AttachRequest,
    pub verdict: AttachmentAction,
    pub record: Option<AttachmentRecord>,
    /// The access lists that the record gets before the verdict's own work.
    pub lists: Option<AccessLists>,
    /// The services that it gets in place.
    pub services: Option<Vec<ServiceName>>,
    pub change: ResourceChange,
}

#[derive(Debug)]
pub(super) struct TargetChangePlan {
    /// The resolved target.
    pub place: Result<ResolvedTarget>,
    pub wait: Option<Duration>,
    /// The attachments that need work, in the order of the file.
    pub items: Vec<AttachmentTask>,
}

/// The longest wait that any attachment of a target requests.
fn longest_container_wait(items: &[&AttachmentItem], options: &ApplyOptions) -> Option<Duration> {
    let own = items.iter().filter_map(|item| item.wait);
    let own = own.map(|seconds| Duration::from_secs(seconds.into()));
    own.chain(options.wait).max()
}

/// Compares all attachments of a file, and counts the unchanged ones.
pub(super) fn plan_attachments(
    host_records: &HostRecordsSnapshot<'_>,
    report: &mut ApplyReport,
) -> Vec<TargetChangePlan> {
    let mut plans = Vec::new();
    let mut checker = DriftChecker::new(host_records.ctx);
    for (target, items) in group_by_target(host_records.topology) {
        // The caller that runs or shows the plans reports the interruption.
        if host_records.ctx.interrupt.fail_if_interrupted().is_err() {
            break;
        }
        let plan = plan_attachments_of_target(host_records, &mut checker, &target, &items);
        report.unchanged += items.len() - plan.items.len();
        if !plan.items.is_empty() {
            plans.push(plan);
        }
    }
    plans
}

pub(super) fn group_by_target(topology: &Topology) -> Vec<(Target, Vec<&AttachmentItem>)> {
    let mut groups: Vec<(Target, Vec<&AttachmentItem>)> = Vec::new();
    let mut index: BTreeMap<Target, usize> = BTreeMap::new();
    let mut seen: BTreeMap<&Target, Target> = BTreeMap::new();
    for item in &topology.attachments {
        let asked = &item.request.target;
        let target = seen
            .entry(asked)
            .or_insert_with(|| canonicalize_netns_path(asked));
        let at = *index.entry(target.clone()).or_insert(groups.len());
        match groups.get_mut(at) {
            Some((_, items)) => items.push(item),
            None => groups.push((target.clone(), vec![item])),
        }
    }
    groups
}

/// The work for a request; none if it is unchanged. A request that cannot be compared is refused.
fn build_attachment_task(
    host_records: &HostRecordsSnapshot<'_>,
    mut request: AttachRequest,
    record: Option<&AttachmentRecord>,
    judged: Result<(AttachmentAction, Vec<String>)>,
) -> Option<AttachmentTask> {
    let (verdict, reasons) = match judged {
        Ok((AttachmentAction::Same, _)) => return None,
        Ok(judged) => judged,
        Err(error) => (AttachmentAction::Refused(error), Vec::new()),
    };
    let mut lists = None;
    let mut services = None;
    match (&verdict, record) {
        (AttachmentAction::Replace, Some(record)) => {
            if host_records.options.prune == PruneMode::No {
                request = compare::with_previous_shape_and_security(&request, record);
            }
            let AccessLists { inbound, outbound } =
                desired_access_lists(host_records, &request, record);
            (request.config.inbound, request.config.outbound) = (inbound, outbound);
            request.config.services = desired_services(host_records, &request, record);
        }
        (AttachmentAction::Refused(_), _) | (_, None) => {}
        // The attach recovers an unfinished record, and then sets the file's lists.
        (_, Some(record)) if record.is_unfinished() => {}
        (_, Some(record)) => {
            lists = Some(desired_access_lists(host_records, &request, record))
                .filter(|it| *it != record.own_access_lists());
            services = Some(desired_services(host_records, &request, record))
                .filter(|names| *names != record.service_names());
        }
    }
    let change = build_attachment_report_entry(&request, record, &verdict, reasons);
    Some(AttachmentTask {
        request,
        verdict,
        record: record.cloned(),
        lists,
        services,
        change,
    })
}

/// The file's access lists, and those of the record that stay because they are not pruned.
fn desired_access_lists(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> AccessLists {
    if host_records
        .should_prune_settings(host_records.is_owned_by_topology(record.topology.as_ref()))
    {
        request
            .access_lists()
            .with_host_default_deny(&request.target)
    } else {
        request
            .access_lists()
            .with_defaults(record.own_access_lists())
    }
}

/// The file's services, or else those of the record unless they are pruned. Those of a container's labels stay.
pub(super) fn desired_services(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Vec<ServiceName> {
    if host_records
        .should_prune_settings(host_records.is_owned_by_topology(record.topology.as_ref()))
        && record.at_start.is_none()
    {
        request.services.clone()
    } else {
        compare::compute_desired_services(request, record)
    }
}

/// Adds the access lists in the labels of the request's container, so that they are not pruned.
fn with_label_access_lists(
    ctx: &Context,
    place: Option<&ResolvedTarget>,
    mut request: AttachRequest,
) -> Result<AttachRequest> {
    if let Some(place) = place {
        let AccessLists { inbound, outbound } =
            labels::merge_option_and_label_lists(ctx, place, request.access_lists())?;
        (request.config.inbound, request.config.outbound) = (inbound, outbound);
    }
    Ok(request)
}

fn plan_attachments_of_target(
    host_records: &HostRecordsSnapshot<'_>,
    checker: &mut DriftChecker<'_>,
    target: &Target,
    items: &[&AttachmentItem],
) -> TargetChangePlan {
    let ctx = host_records.ctx;
    let options = host_records.options;
    let wait = longest_container_wait(items, options);
    let place = ctx.resolve_target(target, wait);
    let asked = items.iter().map(|item| {
        let mut request = file_item_to_attach_request(host_records, item)?;
        move_request_off_pruned_network(host_records, &mut request)?;
        Ok(request)
    });
    let resolved: Vec<Result<AttachRequest>> = asked.collect();
    let name = place.as_ref().map_or(target, |place| &place.target);
    let records = host_records
        .attachments
        .get(name)
        .cloned()
        .unwrap_or_default();
    let pairs = match_requests_to_records(host_records, &resolved, &records);
    let entered = match &place {
        Ok(place) => checker.preload_target(place, &records),
        Err(_) => Ok(()),
    };
    let mut out: Vec<AttachmentTask> = Vec::new();
    for ((request, at), item) in resolved.into_iter().zip(pairs).zip(items) {
        let record = at.and_then(|at| records.get(at));
        let request =
            request.and_then(|request| with_label_access_lists(ctx, place.as_ref().ok(), request));
        let (request, judged) = match (request, &entered, record.zip(place.as_ref().ok())) {
            (Err(error), ..) => (item.request.clone(), Err(error)),
            (Ok(request), Err(error), _) => (request, Err(Error::failed(error.to_string()))),
            (Ok(request), Ok(()), None) => (request, Ok((AttachmentAction::New, Vec::new()))),
            (Ok(request), Ok(()), Some((record, place))) => {
                let judged =
                    decide_attachment_action(host_records, checker, place, &request, record);
                (request, judged)
            }
        };
        out.extend(build_attachment_task(host_records, request, record, judged));
    }
    if let Ok(place) = &place {
        assign_ifnames_to_new_links(host_records, place, &records, &mut out);
    }
    TargetChangePlan {
        place,
        wait,
        items: out,
    }
}

fn build_attachment_report_entry(
    request: &AttachRequest,
    record: Option<&AttachmentRecord>,
    verdict: &AttachmentAction,
    reasons: Vec<String>,
) -> ResourceChange {
    let ifname = record.map(|record| &record.owner.ifname);
    let name = match ifname.or(request.ifname.as_ref()) {
        Some(ifname) => format!("{} {ifname}", request.target),
        None => request.target.to_string(),
    };
    let action = match (verdict, record) {
        (AttachmentAction::New, _) | (_, None) => ChangeAction::Add,
        _ => ChangeAction::Change,
    };
    ResourceChange {
        action,
        sort: ResourceKind::Attachment,
        name,
        what: format!(
            "in {} with {}",
            request.format_link_arg(),
            join_with_commas(&request.addresses)
        ),
        reasons,
    }
}

/// Matches each request with at most one record, and each record with at most one request. Requests
/// that name an interface match first, then the others in order, then those that differ in
/// prefix length, and last those that can take over the link of a record that would be pruned.
pub(super) fn match_requests_to_records(
    host_records: &HostRecordsSnapshot<'_>,
    requests: &[Result<AttachRequest>],
    records: &[AttachmentRecord],
) -> Vec<Option<usize>> {
    let mut taken = vec![false; records.len()];
    let mut pairs = vec![None; requests.len()];
    for (named, resized) in [(true, false), (false, false), (false, true)] {
        for (nth, request) in requests.iter().enumerate() {
            let Ok(request) = request else { continue };
            if request.ifname.is_some() != named || pairs[nth].is_some() {
                continue;
            }
            let fits = |record: &AttachmentRecord| match &request.ifname {
                Some(ifname) => record.owner.ifname == *ifname,
                None if resized => {
                    diff_request_against_record(request, record).only_prefix_lengths_conflict()
                }
                None => compare::link_satisfies_request(request, record),
            };
            let mut all = records.iter().enumerate();
            let found = all.position(|(at, record)| !taken[at] && fits(record));
            if let Some(at) = found {
                taken[at] = true;
                pairs[nth] = Some(at);
            }
        }
    }

    for (request, pair) in requests.iter().zip(&mut pairs) {
        if let Ok(request) = request
            && request.ifname.is_none()
            && pair.is_none()
        {
            *pair = (0..records.len()).find(|at| {
                !taken[*at] && can_reuse_pruned_attachment(host_records, request, &records[*at])
            });
            if let Some(at) = *pair {
                taken[at] = true;
            }
        }
    }
    pairs
}

/// Whether a record that would be pruned can change into the request instead. Pruning comes first, so it still
/// removes a record that is in the way of another attachment or of its network's change.
fn can_reuse_pruned_attachment(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    if !host_records
        .should_prune_settings(host_records.is_owned_by_topology(record.topology.as_ref()))
        || !may_replace(host_records, request, record)
    {
        return false;
    }

    let mut freed = record.addresses.clone();
    freed.retain(|own| request.static_addresses().all(|it| it.ip != *own));
    let is_in_the_way = host_records.topology.attachments.iter().any(|item| {
        let is_sibling =
            item.request.target == request.target && item.request.addresses != request.addresses;
        let is_needed = |own: &IpNetwork| {
            item.request
                .static_ips_of_both_ends()
                .any(|ip| ip == own.ip() || is_sibling && own.contains(ip))
        };
        freed.iter().any(is_needed)
    });

    let keeps_network = record.network.as_ref().is_none_or(|name| {
        let listed = host_records
            .topology
            .networks
            .iter()
            .find(|it| it.name == *name);
        match (host_records.find_network(name), listed) {
            (Some(known), Some(listed)) => known.spec == listed.request.spec,
            (Some(known), None) => !host_records
                .should_prune_settings(host_records.is_owned_by_topology(known.topology.as_ref())),
            (None, listed) => listed.is_none(),
        }
    });
    !is_in_the_way
        && keeps_network
        && omitted_options::can_change_in_place(
            request,
            record,
            &host_records.networks_after_apply(),
        )
}

/// The error for recreating an attachment that does not belong to this topology.
fn not_owned_error(record: &AttachmentRecord, conflicts: &[String]) -> Error {
    let error = Error::conflict(format!(
        "`{}` of `{}` is attached already, and {}",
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

fn describe_addresses_to_add(found: &AttachRequestDiff) -> Vec<String> {
    let addresses = found.addresses.iter();
    let mut lacks: Vec<String> = addresses
        .map(|ip| format!("it has no address {ip}"))
        .collect();
    if found.auto {
        lacks.push("it has no address chosen by netpipe".into());
    }
    let asks = found.asks.iter().map(|ask| ask.as_str());
    lacks.extend(asks.map(|word| format!("it does not request {word}")));
    lacks
}

/// If the record is pruned, whatever it has beyond the request and its network is a conflict too.
fn diff_request_with_record(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> AttachRequestDiff {
    let mut found = diff_request_against_record(request, record);
    if host_records
        .should_prune_settings(host_records.is_owned_by_topology(record.topology.as_ref()))
    {
        let networks = host_records.network_specs();
        found
            .conflicts
            .extend(omitted_options::describe_unrequested_settings(
                host_records.ctx,
                request,
                record,
                &networks,
            ));
        found
            .conflicts
            .extend(omitted_options::describe_unmet_minor_options(
                request, record,
            ));
        // An exported file does not tell these apart, and applying it must change nothing.
        if found.conflicts.is_empty() && host_records.options.prune == PruneMode::Settings {
            found.conflicts = omitted_options::describe_setting_origin_mismatches(request, record);
        }
    }
    // Two services cannot share a port, so backends that do cannot change their service one after the other.
    let moves =
        record.published_ports_service() != desired_services(host_records, request, record).first();
    if moves && shares_port_with_other_backend(host_records, record) {
        let why = "it shares a port with another backend of its service";
        found.conflicts.push(why.into());
    }
    found
}

fn shares_port_with_other_backend(
    host_records: &HostRecordsSnapshot<'_>,
    record: &AttachmentRecord,
) -> bool {
    let clashes = |port| {
        record
            .publish
            .iter()
            .any(|own| own.conflicting_host_port(port).is_some())
    };
    let mut others = host_records.attachments.values().flatten();
    record.backend.is_some()
        && others.any(|other| other.owner != record.owner && other.publish.iter().any(clashes))
}

fn may_replace(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    host_records.is_owned_by_topology(record.topology.as_ref())
        || host_records.options.replace
        || request.replace
}

/// Whether the attachment will get exactly the settings of the request, as far as its record tells.
pub(super) fn will_overwrite_conflicting_settings(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    may_replace(host_records, request, record)
        && !diff_request_with_record(host_records, request, record)
            .conflicts
            .is_empty()
}

/// Decides the work for a recorded attachment, and gives the reasons.
fn decide_attachment_action(
    host_records: &HostRecordsSnapshot<'_>,
    checker: &mut DriftChecker<'_>,
    resolved_target: &ResolvedTarget,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Result<(AttachmentAction, Vec<String>)> {
    if resolved_target.container != record.container {
        let reason = "it belongs to an earlier container".into();
        return Ok((AttachmentAction::Mend, vec![reason]));
    }
    let own = host_records.is_owned_by_topology(record.topology.as_ref());
    let is_exact =
        host_records.should_prune_settings(own) && may_replace(host_records, request, record);
    if record.is_unfinished() {
        let verdict = if is_exact {
            AttachmentAction::Replace
        } else {
            AttachmentAction::Mend
        };
        return Ok((verdict, vec![format!("it is {}", record.state_label())]));
    }
    let found = diff_request_with_record(host_records, request, record);
    let mut relisted = record
        .own_access_lists()
        .describe_differences(&desired_access_lists(host_records, request, record));
    let services = desired_services(host_records, request, record);
    relisted.extend(ServiceName::describe_list_difference(
        &record.service_names(),
        &services,
    ));
    // Unlike a repeated attach, this also changes the routes of addresses and services, and is finished after a crash.
    let changes_in_place = is_exact
        && (found.adds_addresses() || !relisted.is_empty())
        && omitted_options::can_change_in_place(request, record, &host_records.network_specs());
    if !found.conflicts.is_empty() || changes_in_place {
        if may_replace(host_records, request, record) {
            let missing = describe_addresses_to_add(&found);
            relisted.extend(describe_shape_difference(
                request,
                record,
                host_records.should_prune_settings(own),
            ));
            return Ok((
                AttachmentAction::Replace,
                [found.conflicts, missing, relisted].concat(),
            ));
        }
        return Err(not_owned_error(record, &found.conflicts));
    }
    if !relisted.is_empty()
        && record.topology.is_some()
        && !may_replace(host_records, request, record)
    {
        return Err(not_owned_error(record, &relisted));
    }
    let mut reasons = describe_addresses_to_add(&found);
    let diff = netpipe_reconcile::compare_object_with_host(
        checker,
        &netpipe_reconcile::AttachmentObject(record.clone()),
    )?;
    // The file may pin the name or turn probes off, which a repair does not know. And only an attach
    // waits for the target at the other end.
    let pins = diff.restarted && request.ifname.is_some() && record.named != Some(true);
    let tells_more = pins || request.no_probe && !record.leasing.unprobed;
    let verdict = match diff.remedy {
        Some(DriftRemedy::Repair) if reasons.is_empty() && !tells_more => AttachmentAction::Repair,
        _ => AttachmentAction::Mend,
    };
    reasons.extend(diff.lines);
    let (verdict, reasons) =
        match describe_shape_difference(request, record, host_records.should_prune_settings(own)) {
            _ if !reasons.is_empty() => (verdict, reasons),
            Some(reason) => (AttachmentAction::Reshape, vec![reason]),
            None if !relisted.is_empty() => (AttachmentAction::Update, Vec::new()),
            None => (AttachmentAction::Same, Vec::new()),
        };
    Ok((verdict, [reasons, relisted].concat()))
}

/// How the shapes of an attachment and its far end differ, if they do.
fn describe_shape_difference(
    request: &AttachRequest,
    record: &AttachmentRecord,
    prunes: bool,
) -> Option<String> {
    let differs = |is: Option<TrafficShape>, wanted: Option<TrafficShape>| match (is, wanted) {
        (is, Some(wanted)) if is != Some(wanted) => Some(match is {
            Some(is) => format!("its shape is {is}, not {wanted}"),
            None => "it has no shape".into(),
        }),
        (Some(is), None) if prunes => Some(format!("its shape is {is}")),
        _ => None,
    };
    let far = record.peer.as_ref().zip(request.peer.as_ref());
    differs(record.shape, request.shape)
        .or_else(|| far.and_then(|(is, wanted)| differs(is.shape, wanted.shape)))
}

/// Names new attachments up front where they could be confused with each other or with an existing
/// one of the same target.
fn assign_ifnames_to_new_links(
    host_records: &HostRecordsSnapshot<'_>,
    resolved_target: &ResolvedTarget,
    records: &[AttachmentRecord],
    items: &mut [AttachmentTask],
) {
    let is_nameless = |item: &AttachmentTask| {
        matches!(item.verdict, AttachmentAction::New) && item.request.ifname.is_none()
    };
    let nameless = items.iter().filter(|item| is_nameless(item)).count();
    if nameless == 0 || (nameless == 1 && records.is_empty()) {
        return;
    }
    let Ok((mut inside, _)) = NetnsSnapshot::read(&resolved_target.netns, |_| Vec::new()) else {
        // The attach will report the error.
        return;
    };
    host_records.hide_detached_links(&resolved_target.target, &mut inside);
    let mut taken: Vec<IfName> = records
        .iter()
        .map(|record| record.owner.ifname.clone())
        .chain(items.iter().filter_map(|item| item.request.ifname.clone()))
        .collect();
    let veths = host_records
        .veths
        .get(&resolved_target.target)
        .into_iter()
        .flatten();
    taken.extend(veths.map(|(name, _)| name.clone()));
    for item in items.iter_mut().filter(|item| is_nameless(item)) {
        let name = inside.first_free_ifname(resolved_target, &taken);
        item.change.name = format!("{} {name}", item.request.target);
        item.request.ifname = Some(name.clone());
        taken.push(name);
    }
}

/// Sets the network of a request whose link's current network is about to be pruned.
fn move_request_off_pruned_network(
    host_records: &HostRecordsSnapshot<'_>,
    request: &mut AttachRequest,
) -> Result<()> {
    if host_records.leaving.is_empty() || request.no_register || request.network.is_some() {
        return Ok(());
    }
    let mut networks = host_records.network_specs();
    let now =
        network::choose_network_name_by_link_and_vlan(&networks, request, &request.link.name)?;
    if host_records.leaving.contains(&now) && request.peer.is_none() {
        networks.retain(|(name, _)| !host_records.leaving.contains(name));
        let then =
            network::choose_network_name_by_link_and_vlan(&networks, request, &request.link.name)?;
        request.network = Some(then).filter(|then| *then != now);
    }
    Ok(())
}
