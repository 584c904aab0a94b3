//! Compares a file's attachments with the records, asks the reconciler about the kernel, and
//! decides what each needs.

use std::collections::BTreeMap;
use std::time::Duration;

use ipnetwork::IpNetwork;

use super::links::resolved;
use super::survey::Survey;
use super::{Action, Change, Options, Prune, Report, Sort};
use netpipe_attach::access::labels;
use netpipe_attach::attach::compare::{self, Difference, difference};
use netpipe_attach::attach::omitted;
use netpipe_attach::check::Checker;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_reconcile::Remedy;
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::place::canonical;
use netpipe_resolve::{Inside, Place};
use netpipe_spec::topology::AttachmentItem;
use netpipe_spec::{Attachment, IfName, Lists, ServiceName, Shape, Target, Topology, listed};
use netpipe_tenants::ipam::network;

/// The work for one attachment.
#[derive(Debug)]
pub(super) enum Verdict {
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
pub(super) struct Item {
    pub request: Attachment,
    pub verdict: Verdict,
    pub record: Option<AttachmentRecord>,
    /// The access lists that the record gets before the verdict's own work.
    pub lists: Option<Lists>,
    /// The services that it gets in place.
    pub services: Option<Vec<ServiceName>>,
    pub change: Change,
}

#[derive(Debug)]
pub(super) struct TargetPlan {
    /// The resolved target.
    pub place: Result<Place>,
    pub wait: Option<Duration>,
    /// The attachments that need work, in the order of the file.
    pub items: Vec<Item>,
}

/// The longest wait that any attachment of a target requests.
fn patience(items: &[&AttachmentItem], options: &Options) -> Option<Duration> {
    let own = items.iter().filter_map(|item| item.wait);
    let own = own.map(|seconds| Duration::from_secs(seconds.into()));
    own.chain(options.wait).max()
}

/// Compares all attachments of a file, and counts the unchanged ones.
pub(super) fn attachments(survey: &Survey<'_>, report: &mut Report) -> Vec<TargetPlan> {
    let mut plans = Vec::new();
    let mut checker = Checker::new(survey.ctx);
    for (target, items) in by_target(survey.topology) {
        // The caller that runs or shows the plans reports the interruption.
        if survey.ctx.interrupt.check().is_err() {
            break;
        }
        let plan = assess(survey, &mut checker, &target, &items);
        report.unchanged += items.len() - plan.items.len();
        if !plan.items.is_empty() {
            plans.push(plan);
        }
    }
    plans
}

pub(super) fn by_target(topology: &Topology) -> Vec<(Target, Vec<&AttachmentItem>)> {
    let mut groups: Vec<(Target, Vec<&AttachmentItem>)> = Vec::new();
    let mut index: BTreeMap<Target, usize> = BTreeMap::new();
    let mut seen: BTreeMap<&Target, Target> = BTreeMap::new();
    for item in &topology.attachments {
        let asked = &item.request.target;
        let target = seen.entry(asked).or_insert_with(|| canonical(asked));
        let at = *index.entry(target.clone()).or_insert(groups.len());
        match groups.get_mut(at) {
            Some((_, items)) => items.push(item),
            None => groups.push((target.clone(), vec![item])),
        }
    }
    groups
}

/// The work for a request; none if it is unchanged. A request that cannot be compared is refused.
fn item_of(
    survey: &Survey<'_>,
    mut request: Attachment,
    record: Option<&AttachmentRecord>,
    judged: Result<(Verdict, Vec<String>)>,
) -> Option<Item> {
    let (verdict, reasons) = match judged {
        Ok((Verdict::Same, _)) => return None,
        Ok(judged) => judged,
        Err(error) => (Verdict::Refused(error), Vec::new()),
    };
    let (mut lists, mut services) = (None, None);
    match (&verdict, record) {
        (Verdict::Replace, Some(record)) => {
            if survey.options.prune == Prune::No {
                request = compare::keep_lasting(&request, record);
            }
            let Lists { inbound, outbound } = wanted_lists(survey, &request, record);
            (request.config.inbound, request.config.outbound) = (inbound, outbound);
            request.config.services = wanted_services(survey, &request, record);
        }
        (Verdict::Refused(_), _) | (_, None) => {}
        // The attach recovers an unfinished record, and then sets the file's lists.
        (_, Some(record)) if record.is_unfinished() => {}
        (_, Some(record)) => {
            lists = Some(wanted_lists(survey, &request, record)).filter(|it| *it != record.lists());
            services = Some(wanted_services(survey, &request, record))
                .filter(|names| *names != record.service_names());
        }
    }
    let change = change(&request, record, &verdict, reasons);
    Some(Item {
        request,
        verdict,
        record: record.cloned(),
        lists,
        services,
        change,
    })
}

/// The file's access lists, and those of the record that stay because they are not pruned.
fn wanted_lists(survey: &Survey<'_>, request: &Attachment, record: &AttachmentRecord) -> Lists {
    match survey.prunes(survey.is_own(record.topology.as_ref())) {
        true => request.lists().of_target(&request.target),
        false => request.lists().or(record.lists()),
    }
}

/// The file's services, or else those of the record unless they are pruned. Those of a container's labels stay.
pub(super) fn wanted_services(
    survey: &Survey<'_>,
    request: &Attachment,
    record: &AttachmentRecord,
) -> Vec<ServiceName> {
    match survey.prunes(survey.is_own(record.topology.as_ref())) && record.at_start.is_none() {
        true => request.services.clone(),
        false => compare::wanted_services(request, record),
    }
}

/// Adds the access lists in the labels of the request's container, so that they are not pruned.
fn with_labels(
    ctx: &Context,
    place: Option<&Place>,
    mut request: Attachment,
) -> Result<Attachment> {
    if let Some(place) = place {
        let Lists { inbound, outbound } = labels::complete(ctx, place, request.lists())?;
        (request.config.inbound, request.config.outbound) = (inbound, outbound);
    }
    Ok(request)
}

fn assess(
    survey: &Survey<'_>,
    checker: &mut Checker<'_>,
    target: &Target,
    items: &[&AttachmentItem],
) -> TargetPlan {
    let (ctx, options) = (survey.ctx, survey.options);
    let wait = patience(items, options);
    let place = ctx.place(target, wait);
    let asked = items.iter().map(|item| {
        let mut request = resolved(survey, item)?;
        leave_network(survey, &mut request)?;
        Ok(request)
    });
    let resolved: Vec<Result<Attachment>> = asked.collect();
    let name = place.as_ref().map_or(target, |place| &place.target);
    let records = survey.attachments.get(name).cloned().unwrap_or_default();
    let pairs = pair(survey, &resolved, &records);
    let entered = match &place {
        Ok(place) => checker.enter(place, &records),
        Err(_) => Ok(()),
    };
    let mut out: Vec<Item> = Vec::new();
    for ((request, at), item) in resolved.into_iter().zip(pairs).zip(items) {
        let record = at.and_then(|at| records.get(at));
        let request = request.and_then(|request| with_labels(ctx, place.as_ref().ok(), request));
        let (request, judged) = match (request, &entered, record.zip(place.as_ref().ok())) {
            (Err(error), ..) => (item.request.clone(), Err(error)),
            (Ok(request), Err(error), _) => (request, Err(Error::failed(error.to_string()))),
            (Ok(request), Ok(()), None) => (request, Ok((Verdict::New, Vec::new()))),
            (Ok(request), Ok(()), Some((record, place))) => {
                let judged = judge(survey, checker, place, &request, record);
                (request, judged)
            }
        };
        out.extend(item_of(survey, request, record, judged));
    }
    if let Ok(place) = &place {
        name_them(survey, place, &records, &mut out);
    }
    TargetPlan {
        place,
        wait,
        items: out,
    }
}

fn change(
    request: &Attachment,
    record: Option<&AttachmentRecord>,
    verdict: &Verdict,
    reasons: Vec<String>,
) -> Change {
    let ifname = record.map(|record| &record.owner.ifname);
    let name = match ifname.or(request.ifname.as_ref()) {
        Some(ifname) => format!("{} {ifname}", request.target),
        None => request.target.to_string(),
    };
    let action = match (verdict, record) {
        (Verdict::New, _) | (_, None) => Action::Add,
        _ => Action::Change,
    };
    Change {
        action,
        sort: Sort::Attachment,
        name,
        what: format!("in {} with {}", request.plug(), listed(&request.addresses)),
        reasons,
    }
}

/// Matches each request with at most one record, and each record with at most one request. Requests
/// that name an interface match first, then the others in order, then those that differ in
/// prefix length, and last those that can take over the link of a record that would be pruned.
pub(super) fn pair(
    survey: &Survey<'_>,
    requests: &[Result<Attachment>],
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
                None if resized => difference(request, record).only_resizes(),
                None => compare::satisfies(request, record),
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
            *pair = (0..records.len())
                .find(|at| !taken[*at] && can_take_over(survey, request, &records[*at]));
            if let Some(at) = *pair {
                taken[at] = true;
            }
        }
    }
    pairs
}

/// Whether a record that would be pruned can change into the request instead. Pruning comes first, so it still
/// removes a record that is in the way of another attachment or of its network's change.
fn can_take_over(survey: &Survey<'_>, request: &Attachment, record: &AttachmentRecord) -> bool {
    if !survey.prunes(survey.is_own(record.topology.as_ref()))
        || !may_replace(survey, request, record)
    {
        return false;
    }

    let mut freed = record.addresses.clone();
    freed.retain(|own| request.static_addresses().all(|it| it.ip != *own));
    let is_in_the_way = survey.topology.attachments.iter().any(|item| {
        let is_sibling =
            item.request.target == request.target && item.request.addresses != request.addresses;
        let is_needed = |own: &IpNetwork| {
            item.request
                .given_ips()
                .any(|ip| ip == own.ip() || is_sibling && own.contains(ip))
        };
        freed.iter().any(is_needed)
    });

    let keeps_network = record.network.as_ref().is_none_or(|name| {
        let listed = survey.topology.networks.iter().find(|it| it.name == *name);
        match (survey.network(name), listed) {
            (Some(known), Some(listed)) => known.spec == listed.request.spec,
            (Some(known), None) => !survey.prunes(survey.is_own(known.topology.as_ref())),
            (None, listed) => listed.is_none(),
        }
    });
    !is_in_the_way
        && keeps_network
        && omitted::can_keep_link(request, record, &survey.future_networks())
}

/// The error for recreating an attachment that does not belong to this topology.
fn anothers(record: &AttachmentRecord, conflicts: &[String]) -> Error {
    let error = Error::conflict(format!(
        "`{}` of `{}` is attached already, and {}",
        record.owner.ifname,
        record.owner.target,
        conflicts.join("; ")
    ));
    let error = match &record.topology {
        Some(other) => error.hint(format!("it belongs to the topology `{other}`")),
        None => error.hint("it does not belong to this topology"),
    };
    error.hint("pass --replace to change it, or another ifname")
}

fn lacks(found: &Difference) -> Vec<String> {
    let addresses = found.addresses.iter();
    let mut lacks: Vec<String> = addresses
        .map(|ip| format!("it has no address {ip}"))
        .collect();
    if found.auto {
        lacks.push("it has no address chosen by netpipe".into());
    }
    let asks = found.asks.iter().map(|ask| ask.word());
    lacks.extend(asks.map(|word| format!("it does not request {word}")));
    lacks
}

/// If the record is pruned, whatever it has beyond the request and its network is a conflict too.
fn differs(survey: &Survey<'_>, request: &Attachment, record: &AttachmentRecord) -> Difference {
    let mut found = difference(request, record);
    if survey.prunes(survey.is_own(record.topology.as_ref())) {
        let networks = survey.network_specs();
        found.conflicts.extend(omitted::describe_surplus(
            survey.ctx, request, record, &networks,
        ));
        found
            .conflicts
            .extend(omitted::describe_ignored_options(request, record));
        // An exported file does not tell these apart, and applying it must change nothing.
        if found.conflicts.is_empty() && survey.options.prune == Prune::Settings {
            found.conflicts = omitted::describe_pinned_values(request, record);
        }
    }
    // Two services cannot share a port, so backends that do cannot change their service one after the other.
    let moves = record.service_of_ports() != wanted_services(survey, request, record).first();
    if moves && shares_port(survey, record) {
        let why = "it shares a port with another backend of its service";
        found.conflicts.push(why.into());
    }
    found
}

fn shares_port(survey: &Survey<'_>, record: &AttachmentRecord) -> bool {
    let clashes = |port| record.publish.iter().any(|own| own.clash(port).is_some());
    let mut others = survey.attachments.values().flatten();
    record.backend.is_some()
        && others.any(|other| other.owner != record.owner && other.publish.iter().any(clashes))
}

fn may_replace(survey: &Survey<'_>, request: &Attachment, record: &AttachmentRecord) -> bool {
    survey.is_own(record.topology.as_ref()) || survey.options.replace || request.replace
}

/// Whether the attachment will get exactly the settings of the request, as far as its record tells.
pub(super) fn is_remade(
    survey: &Survey<'_>,
    request: &Attachment,
    record: &AttachmentRecord,
) -> bool {
    may_replace(survey, request, record) && !differs(survey, request, record).conflicts.is_empty()
}

/// Decides the work for a recorded attachment, and gives the reasons.
fn judge(
    survey: &Survey<'_>,
    checker: &mut Checker<'_>,
    place: &Place,
    request: &Attachment,
    record: &AttachmentRecord,
) -> Result<(Verdict, Vec<String>)> {
    if place.container != record.container {
        let reason = "it belongs to an earlier container".into();
        return Ok((Verdict::Mend, vec![reason]));
    }
    let own = survey.is_own(record.topology.as_ref());
    let is_exact = survey.prunes(own) && may_replace(survey, request, record);
    if record.is_unfinished() {
        let verdict = if is_exact {
            Verdict::Replace
        } else {
            Verdict::Mend
        };
        return Ok((verdict, vec![format!("it is {}", record.state_word())]));
    }
    let found = differs(survey, request, record);
    let mut relisted = record
        .lists()
        .differences(&wanted_lists(survey, request, record));
    let services = wanted_services(survey, request, record);
    relisted.extend(ServiceName::difference(&record.service_names(), &services));
    // Unlike a repeated attach, this also changes the routes of addresses and services, and is finished after a crash.
    let changes_in_place = is_exact
        && (found.adds_addresses() || !relisted.is_empty())
        && omitted::can_keep_link(request, record, &survey.network_specs());
    if !found.conflicts.is_empty() || changes_in_place {
        if may_replace(survey, request, record) {
            let missing = lacks(&found);
            relisted.extend(reshaped(request, record, survey.prunes(own)));
            return Ok((
                Verdict::Replace,
                [found.conflicts, missing, relisted].concat(),
            ));
        }
        return Err(anothers(record, &found.conflicts));
    }
    if !relisted.is_empty() && record.topology.is_some() && !may_replace(survey, request, record) {
        return Err(anothers(record, &relisted));
    }
    let mut reasons = lacks(&found);
    let diff = netpipe_reconcile::compare(checker, &netpipe_reconcile::Attachment(record.clone()))?;
    // The file may pin the name or turn probes off, which a repair does not know. And only an attach
    // waits for the target at the other end.
    let pins = diff.restarted && request.ifname.is_some() && record.named != Some(true);
    let tells_more = pins || request.no_probe && !record.leasing.unprobed;
    let verdict = match diff.remedy {
        Some(Remedy::Repair) if reasons.is_empty() && !tells_more => Verdict::Repair,
        _ => Verdict::Mend,
    };
    reasons.extend(diff.lines);
    let (verdict, reasons) = match reshaped(request, record, survey.prunes(own)) {
        _ if !reasons.is_empty() => (verdict, reasons),
        Some(reason) => (Verdict::Reshape, vec![reason]),
        None if !relisted.is_empty() => (Verdict::Update, Vec::new()),
        None => (Verdict::Same, Vec::new()),
    };
    Ok((verdict, [reasons, relisted].concat()))
}

/// How the shapes of an attachment and its far end differ, if they do.
fn reshaped(request: &Attachment, record: &AttachmentRecord, prunes: bool) -> Option<String> {
    let differs = |is: Option<Shape>, wanted: Option<Shape>| match (is, wanted) {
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
fn name_them(survey: &Survey<'_>, place: &Place, records: &[AttachmentRecord], items: &mut [Item]) {
    let is_nameless =
        |item: &Item| matches!(item.verdict, Verdict::New) && item.request.ifname.is_none();
    let nameless = items.iter().filter(|item| is_nameless(item)).count();
    if nameless == 0 || (nameless == 1 && records.is_empty()) {
        return;
    }
    let Ok((mut inside, _)) = Inside::read(&place.netns, |_| Vec::new()) else {
        // The attach will report the error.
        return;
    };
    survey.forget_detached(&place.target, &mut inside);
    let mut taken: Vec<IfName> = records
        .iter()
        .map(|record| record.owner.ifname.clone())
        .chain(items.iter().filter_map(|item| item.request.ifname.clone()))
        .collect();
    let veths = survey.veths.get(&place.target).into_iter().flatten();
    taken.extend(veths.map(|(name, _)| name.clone()));
    for item in items.iter_mut().filter(|item| is_nameless(item)) {
        let name = inside.free_ifname(place, &taken);
        item.change.name = format!("{} {name}", item.request.target);
        item.request.ifname = Some(name.clone());
        taken.push(name);
    }
}

/// Sets the network of a request whose link's current network is about to be pruned.
fn leave_network(survey: &Survey<'_>, request: &mut Attachment) -> Result<()> {
    if survey.leaving.is_empty() || request.no_register || request.network.is_some() {
        return Ok(());
    }
    let mut networks = survey.network_specs();
    let now = network::of_request(&networks, request, &request.link.name)?;
    if survey.leaving.contains(&now) && request.peer.is_none() {
        networks.retain(|(name, _)| !survey.leaving.contains(name));
        let then = network::of_request(&networks, request, &request.link.name)?;
        request.network = Some(then).filter(|then| *then != now);
    }
    Ok(())
}
