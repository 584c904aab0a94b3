//! Asks `attach::decision` what an attachment of a file needs, and adds what only `apply` knows:
//! whether the file owns the attachment, and which other attachments share its ports.

use super::snapshot::HostRecordsSnapshot;
use netpipe_attach::access::labels;
use netpipe_attach::attach::AttachmentChangeMode;
use netpipe_attach::attach::compare::already_attached_error;
use netpipe_attach::attach::decision::{
    AttachAction, AttachDecision, AttachDecisionInputs, decide_how_to_change_attachment,
};
use netpipe_attach::check::DriftChecker;
use netpipe_base::{Error, Result};
use netpipe_lookup::ResolvedTarget;
use netpipe_reconcile::{AttachmentObject, DriftRemedy, compare_object_with_host};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, PortIndex};

/// How `apply` carries out a decision.
#[derive(Debug)]
pub(super) enum AttachmentAction {
    Unchanged,
    New,
    /// The attachment is changed as by the command, in this mode.
    Attach(AttachmentChangeMode),
    /// The record matches the file, but the kernel's state differs from the record.
    Repair,
    /// Only the traffic shaping differs.
    Reshape,
    /// The attachment cannot be applied, for this reason. The whole target then fails.
    Rejected(Error),
}

/// An action, with the differences that call for it as phrases for the user.
pub(super) struct ExplainedAttachmentAction {
    pub action: AttachmentAction,
    pub reasons: Vec<String>,
    /// `None` unless the record describes a finished attachment of this container.
    pub decision: Option<AttachDecision>,
}

impl ExplainedAttachmentAction {
    pub(super) fn without_reasons(action: AttachmentAction) -> Self {
        Self { action, reasons: Vec::new(), decision: None }
    }
}

pub(super) fn decide_attachment_action(
    host_records: &HostRecordsSnapshot<'_>,
    checker: &mut DriftChecker<'_>,
    resolved_target: &ResolvedTarget,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Result<ExplainedAttachmentAction> {
    let ctx = host_records.ctx;
    let mode = choose_attachment_change_mode(host_records, request, record);
    let is_replaceable = may_replace(host_records, request, record);

    // The attach first recovers such a record, and decides then.
    if resolved_target.container != record.container || record.is_unfinished() {
        let reason = if resolved_target.container == record.container {
            format!("it is {}", record.state_label())
        } else {
            "it belongs to an earlier container".into()
        };
        let mode = if is_replaceable { mode } else { AttachmentChangeMode::Extend };
        return Ok(ExplainedAttachmentAction {
            reasons: vec![reason],
            ..ExplainedAttachmentAction::without_reasons(AttachmentAction::Attach(mode))
        });
    }

    let object = AttachmentObject { record: record.clone() };
    let drift = compare_object_with_host(checker, &object)?;
    let networks = host_records.network_specs();
    let mut facts = AttachDecisionInputs::read(ctx, request, record, &networks);
    let lists = labels::read_access_lists(ctx, resolved_target)?;
    facts.label_lists = record.filter_enforceable_access_lists(lists, facts.find_network(record));
    facts.drift = drift.lines;

    let decision = match decide_how_to_change_attachment(request, record, &facts, mode) {
        Err(error) if !is_replaceable => return Err(add_ownership_hints(error, record)),
        result => result?,
    };
    // Any file may set the access lists and services of an attachment that a command has created.
    let changes_other_topology =
        record.topology.is_some() && decision.difference.changes_access_lists_or_services();
    let splits_shared_port = changes_service_of_shared_host_port(host_records, record, &decision);
    let mut reasons = decision.reasons.clone();
    if splits_shared_port {
        reasons.push("it shares a port with another backend of its service".into());
    }
    if !is_replaceable
        && (decision.has_conflicting_settings() || changes_other_topology || splits_shared_port)
    {
        let error = already_attached_error(record, &reasons);
        return Err(add_ownership_hints(error, record));
    }

    for guard in &decision.guards.unclaimed {
        ctx.warn_once(format!(
            "`{}` of `{}` keeps {guard}, which this file is not known to have set; `{}` removes it",
            record.owner.ifname,
            record.owner.target,
            guard.cli_option_that_removes_guard()
        ));
    }

    // A repair does not know the file, so it would not record these two choices.
    let pins_ifname = drift.restarted && request.ifname.is_some() && record.named != Some(true);
    let turns_probing_off = request.no_probe && !record.leasing.no_probe;
    let can_repair =
        matches!(drift.remedy, Some(DriftRemedy::Repair)) && !pins_ifname && !turns_probing_off;
    let action = match decision.action {
        AttachAction::Keep if decision.reshapes => AttachmentAction::Reshape,
        AttachAction::Keep => AttachmentAction::Unchanged,
        AttachAction::Repair if can_repair => AttachmentAction::Repair,
        _ => AttachmentAction::Attach(mode),
    };
    Ok(ExplainedAttachmentAction { action, reasons, decision: Some(decision) })
}

pub(super) fn choose_attachment_change_mode(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> AttachmentChangeMode {
    if host_records.should_prune_settings_of(record.topology.as_ref()) {
        AttachmentChangeMode::Prune
    } else if may_replace(host_records, request, record) {
        AttachmentChangeMode::Move
    } else {
        AttachmentChangeMode::Extend
    }
}

/// Returns whether the attachment's settings may change: it belongs to this topology, or `replace`
/// is set for the apply or the attachment.
pub(super) fn may_replace(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    host_records.is_owned_by_topology(record.topology.as_ref())
        || host_records.options.replace
        || request.replace
}

fn add_ownership_hints(error: Error, record: &AttachmentRecord) -> Error {
    let owner_hint = match &record.topology {
        Some(other) => format!("it belongs to the topology `{other}`"),
        None => "it does not belong to this topology".into(),
    };
    error.replace_hints(owner_hint).with_hint("pass --replace to change it, or another ifname")
}

/// Returns whether the attachment will publish only the file's ports, so that another attachment
/// may take the rest.
pub(super) fn gives_up_ports(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    if record.publish.is_empty() || !may_replace(host_records, request, record) {
        return false;
    }

    let networks = host_records.network_specs();
    let facts = AttachDecisionInputs::read(host_records.ctx, request, record, &networks);
    let mode = choose_attachment_change_mode(host_records, request, record);
    decide_how_to_change_attachment(request, record, &facts, mode).is_ok_and(|decision| {
        decision.desired.publish == request.publish
            && (decision.has_conflicting_settings()
                || changes_service_of_shared_host_port(host_records, record, &decision))
    })
}

/// Returns whether a backend changes its service while another backend publishes one of its ports.
/// Changing them one by one would leave two services on that port, so both must give it up first.
fn changes_service_of_shared_host_port(
    host_records: &HostRecordsSnapshot<'_>,
    record: &AttachmentRecord,
    decision: &AttachDecision,
) -> bool {
    if record.backend.is_none()
        || record.service_owning_published_ports() == decision.desired.services.first()
    {
        return false;
    }

    let own_ports: PortIndex = record.publish.iter().collect();
    let conflicts_with_record = |port| own_ports.conflicts_with(port);
    let mut all_records = host_records.attachments.values().flatten();
    all_records
        .any(|other| other.owner != record.owner && other.publish.iter().any(conflicts_with_record))
}
