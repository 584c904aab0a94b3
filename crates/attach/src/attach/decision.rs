//! Decides what a request means for an attachment: the one decision behind `attach`, `--exact`,
//! `--dry-run`, `apply` and hooks. It changes and reads nothing; callers bring the facts.

pub use super::facts::{AttachDecisionInputs, AttachmentChangeMode};

use super::compare::{
    AttachRequestDiff, already_attached_error, compute_desired_services,
    diff_request_against_record,
};
use super::guards::{self, OmittedGuardOutcome};
use super::{named_options, omitted_options};
use crate::iproute;
use netpipe_base::Result;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::guard::GuardSetter;
use netpipe_spec::{AttachRequest, NetworkSpec, ServiceName, Target, TrafficShape};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachAction {
    /// The link needs nothing, unless it has drift that the facts do not list.
    Keep,
    Repair,
    /// The link gains addresses or leases, or gets other access lists or services.
    Extend,
    /// The link gets the desired settings without an interruption. It is recreated after all if the
    /// values that are chosen later, such as the gateways, require that.
    ChangeInPlace,
    Recreate,
}

#[derive(Debug)]
pub struct AttachDecision {
    pub action: AttachAction,
    /// The differences that call for the action, as phrases for the user.
    pub reasons: Vec<String>,
    /// The request together with everything that the attachment keeps.
    pub desired: AttachRequest,
    /// Its `conflicts` are the settings that change or go.
    pub difference: AttachRequestDiff,
    pub guards: OmittedGuardOutcome,
    /// Whether the shaping of either end differs. No action but a new link is sure to apply it.
    pub reshapes: bool,
    leaves_service: bool,
}

impl AttachDecision {
    pub fn has_conflicting_settings(&self) -> bool {
        !self.difference.conflicts.is_empty()
    }

    /// Returns the reasons that a command prints: all with `--exact`, and otherwise only if
    /// something changes or goes.
    pub(super) fn list_change_reasons_to_print(&self, mode: AttachmentChangeMode) -> Vec<String> {
        let removes_something = self.has_conflicting_settings()
            || self.leaves_service
            || !self.guards.removed.is_empty();
        if removes_something || mode == AttachmentChangeMode::Exact {
            self.reasons.clone()
        } else {
            Vec::new()
        }
    }
}

/// Decides how `request` changes `record`, the attachment that it refers to.
///
/// # Errors
/// The mode does not allow the change, or the change would remove a guard unasked.
pub fn decide_how_to_change_attachment(
    request: &AttachRequest,
    record: &AttachmentRecord,
    facts: &AttachDecisionInputs<'_>,
    mode: AttachmentChangeMode,
) -> Result<AttachDecision> {
    let (mut desired, named_difference) =
        merge_and_diff_specified_options(request, record, facts, mode)?;
    let keeps_unnamed_options = named_difference.is_some();
    desired.ifname = Some(record.owner.ifname.clone());
    desired.services = choose_services(request, record, mode);
    let guards = guards::merge_kept_guards_into_request(&mut desired, record, facts, mode)?;

    let mut difference =
        named_difference.unwrap_or_else(|| compare_all_options(&desired, record, facts, mode));
    difference.lists =
        Some(desired.access_lists()).filter(|lists| *lists != record.own_access_lists());
    difference.services =
        Some(desired.services.clone()).filter(|names| *names != record.service_names());

    let action = choose_how_to_update_attachment(&desired, record, &difference, facts, mode);
    if matches!(action, AttachAction::ChangeInPlace | AttachAction::Recreate) {
        desired = desired.validated().map_err(|error| {
            if keeps_unnamed_options {
                error.with_hint("the options that the command omits stay; --exact resets them")
            } else {
                error
            }
        })?;
    }

    let shaping = describe_traffic_shaping_difference(&desired, record);
    let reshapes = shaping.is_some();
    let mut reasons = difference.conflicts.clone();
    reasons.extend(describe_missing_addresses(&difference));
    if action != AttachAction::Recreate {
        reasons.extend_from_slice(&facts.drift);
    }
    reasons.extend(shaping);
    reasons.extend(describe_access_list_and_service_changes(&desired, record));
    let mut old_services = record.service_names().into_iter();
    Ok(AttachDecision {
        leaves_service: old_services.any(|name| !desired.services.contains(&name)),
        action,
        reasons,
        desired,
        difference,
        guards,
        reshapes,
    })
}

/// Returns the options that the attachment is to have. If the unnamed ones stay, also returns how
/// the record differs in the named ones.
fn merge_and_diff_specified_options(
    request: &AttachRequest,
    record: &AttachmentRecord,
    facts: &AttachDecisionInputs<'_>,
    mode: AttachmentChangeMode,
) -> Result<(AttachRequest, Option<AttachRequestDiff>)> {
    if mode.resets_omitted_options() {
        return Ok((request.clone(), None));
    }

    if mode != AttachmentChangeMode::Extend
        && let Some((desired, difference)) =
            named_options::merge_request_with_recorded_options(request, record, facts)
    {
        return Ok((desired, Some(difference)));
    }

    let difference = diff_request_against_record(request, record);
    if difference.conflicts.is_empty() {
        Ok((request.clone(), Some(difference)))
    } else if mode == AttachmentChangeMode::Move {
        Ok((request.clone(), None))
    } else {
        Err(already_attached_error(record, &difference.conflicts))
    }
}

/// Compares the record with a request that lists everything which the attachment is to have.
fn compare_all_options(
    desired: &AttachRequest,
    record: &AttachmentRecord,
    facts: &AttachDecisionInputs<'_>,
    mode: AttachmentChangeMode,
) -> AttachRequestDiff {
    let mut difference = diff_request_against_record(desired, record);
    difference.needs_auto_address = desired.wants_auto_address() && !record.auto;

    let conflicts = &mut difference.conflicts;
    conflicts.extend(omitted_options::describe_unrequested_settings(desired, record, facts));
    conflicts.extend(omitted_options::describe_unmet_minor_options(desired, record));
    let mut inherited = record.inherited.iter();
    if conflicts.is_empty()
        && inherited.any(|inherited| inherited.own_port_security && !desired.port_security)
    {
        conflicts.push("it has port security of its own".into());
    }

    // An exported file cannot say whether a value is explicit or inherited, and applying such a file
    // must change nothing.
    if conflicts.is_empty() && mode == AttachmentChangeMode::Exact {
        *conflicts = omitted_options::describe_explicit_vs_default_settings(desired, record);
        if lacks_default_route_of_later_network(record, facts) {
            conflicts.push("it lacks its network's default route".into());
        }
    }
    if facts.requester == GuardSetter::Command && iproute::requests_edited_route(desired, record) {
        conflicts.push("its routes were edited".into());
    }
    difference
}

/// Returns whether the attachment is older than its network, and so has not inherited the default
/// route that the same request would get now.
fn lacks_default_route_of_later_network(
    record: &AttachmentRecord,
    facts: &AttachDecisionInputs<'_>,
) -> bool {
    record.inherited.is_none()
        && record.gateways.is_empty()
        && !record.addresses.is_empty()
        && record.owner.target != Target::Host
        && facts.find_network(record).is_some_and(NetworkSpec::gives_default_route)
}

fn choose_how_to_update_attachment(
    desired: &AttachRequest,
    record: &AttachmentRecord,
    difference: &AttachRequestDiff,
    facts: &AttachDecisionInputs<'_>,
    mode: AttachmentChangeMode,
) -> AttachAction {
    if difference.is_satisfied() {
        return if facts.drift.is_empty() { AttachAction::Keep } else { AttachAction::Repair };
    }

    // Unlike an extension, a change in place also updates the routes of addresses and services, so
    // that the link equals a new one.
    let replaces_settings = !difference.conflicts.is_empty();
    if (replaces_settings || mode.resets_omitted_options())
        && !facts.is_link_missing
        && omitted_options::can_change_in_place(desired, record, facts.networks)
    {
        AttachAction::ChangeInPlace
    } else if replaces_settings {
        AttachAction::Recreate
    } else {
        AttachAction::Extend
    }
}

/// Returns the services that the attachment is to have. Those of a link that the container requests
/// at its start come from its labels, so nobody else resets them.
pub fn choose_services(
    request: &AttachRequest,
    record: &AttachmentRecord,
    mode: AttachmentChangeMode,
) -> Vec<ServiceName> {
    if mode.resets_omitted_options() && record.at_start.is_none() {
        request.services.clone()
    } else {
        compute_desired_services(request, record)
    }
}

fn describe_missing_addresses(difference: &AttachRequestDiff) -> Vec<String> {
    let addresses = difference.addresses.iter();
    let mut missing = Vec::from_iter(addresses.map(|ip| format!("it has no address {ip}")));
    if difference.needs_auto_address {
        missing.push("it has no address chosen by netpipe".into());
    }
    let leases = difference.missing_leases.iter();
    missing.extend(leases.map(|kind| format!("it does not request {kind}")));
    missing
}

pub(super) fn describe_access_list_and_service_changes(
    desired: &AttachRequest,
    record: &AttachmentRecord,
) -> Vec<String> {
    let mut changes = record.own_access_lists().describe_differences(&desired.access_lists());
    changes
        .extend(ServiceName::describe_list_difference(&record.service_names(), &desired.services));
    changes
}

fn describe_traffic_shaping_difference(
    desired: &AttachRequest,
    record: &AttachmentRecord,
) -> Option<String> {
    let describe =
        |actual: Option<TrafficShape>, desired: Option<TrafficShape>| match (actual, desired) {
            _ if actual == desired => None,
            (Some(actual), Some(desired)) => {
                Some(format!("its traffic shaping is {actual}, not {desired}"))
            }
            (Some(actual), None) => Some(format!("its traffic shaping is {actual}")),
            (None, _) => Some("it has no traffic shaping".to_owned()),
        };

    let peers = record.peer.as_ref().zip(desired.peer.as_ref());
    describe(record.shape, desired.shape)
        .or_else(|| peers.and_then(|(actual, desired)| describe(actual.shape, desired.shape)))
}
