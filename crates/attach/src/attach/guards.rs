//! Decides which guards an attachment has after a change: its access lists, port security and
//! shaping.

use super::facts::{AttachDecisionInputs, AttachmentChangeMode};
use super::managed_network::has_own_port_security;
use netpipe_base::{Result, command};
use netpipe_lookup::target::canonicalize_netns_path;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::guard::{
    Guard, GuardSetter, GuardSetters, OmittedGuardAction, omitted_guards_error,
};
use netpipe_spec::{AccessLists, AttachRequest, TrafficShape};

#[derive(Debug, Default)]
pub struct OmittedGuardOutcome {
    pub removed: Vec<Guard>,
    /// The omitted guards that stay only because no record says who has set them.
    pub unclaimed: Vec<Guard>,
}

pub(super) fn map_requested_guards_to_requester(
    request: &AttachRequest,
    requester: &GuardSetter,
) -> GuardSetters {
    let lists = request.access_lists().without_lists_from_image_labels();
    let peer_shape = request.peer.as_ref().and_then(|peer| peer.shape);

    let mut setters = GuardSetters::default();
    for (guard, is_named) in [
        (Guard::In, lists.inbound.is_some()),
        (Guard::Out, lists.outbound.is_some()),
        (Guard::PortSecurity, request.port_security),
        (Guard::Limit, request.shape.is_some()),
        (Guard::PeerLimit, peer_shape.is_some()),
    ] {
        if is_named {
            setters.record_who_set_guard(guard, requester, true);
        }
    }
    setters
}

/// Adds to `desired` the guards that the attachment keeps, and who has set each.
///
/// # Errors
/// A command would reset a guard whose removal it does not name.
pub(super) fn merge_kept_guards_into_request(
    desired: &mut AttachRequest,
    record: &AttachmentRecord,
    facts: &AttachDecisionInputs<'_>,
    mode: AttachmentChangeMode,
) -> Result<OmittedGuardOutcome> {
    let mut settlement = GuardSettlement {
        record,
        facts,
        resets: mode.resets_omitted_options(),
        setters: record.guard_setters.clone(),
        settled: OmittedGuardOutcome::default(),
        refused: Vec::new(),
    };
    settlement.merge_kept_access_lists_into_request(desired);
    settlement.merge_kept_port_security_into_request(desired);
    settlement.resets = mode == AttachmentChangeMode::Prune;
    settlement.merge_kept_shaping_into_request(desired);

    if !settlement.refused.is_empty() {
        let subject = format!("`{}`", record.owner.ifname);
        return Err(omitted_guards_error(&subject, &settlement.refused));
    }
    desired.guard_setters = Some(settlement.setters);
    Ok(settlement.settled)
}

struct GuardSettlement<'a> {
    record: &'a AttachmentRecord,
    facts: &'a AttachDecisionInputs<'a>,
    /// Whether the request resets what it omits.
    resets: bool,
    setters: GuardSetters,
    settled: OmittedGuardOutcome,
    /// The guards that the request may not omit, each with the option that keeps it.
    refused: Vec<(Guard, String)>,
}

/// What a request says about one guard.
enum GuardRequest<T> {
    Set(T),
    Remove,
    Omit,
}

impl<T> GuardRequest<T> {
    fn new(value: Option<T>, names_removal: bool) -> Self {
        match value {
            Some(value) => Self::Set(value),
            None if names_removal => Self::Remove,
            None => Self::Omit,
        }
    }
}

impl GuardSettlement<'_> {
    /// Returns whether the guard keeps its `current` value although the request does not name it.
    fn settle<T: PartialEq>(
        &mut self,
        guard: Guard,
        request: GuardRequest<T>,
        current: Option<T>,
        format_option: impl FnOnce(T) -> String,
    ) -> bool {
        let requester = &self.facts.requester;
        let (action, value) = match (request, current) {
            (GuardRequest::Set(value), current) => {
                let has_changed = Some(value) != current;
                // `--exact` has to repeat the guards that it keeps, which does not make them its own.
                if has_changed || !self.resets || *requester != GuardSetter::Command {
                    self.setters.record_who_set_guard(guard, requester, has_changed);
                }
                return false;
            }
            (_, None) => {
                self.setters.forget(guard);
                return false;
            }
            (GuardRequest::Omit, _) if !self.resets => return true,
            (GuardRequest::Omit, Some(value)) => {
                (self.setters.decide_keep_remove_or_refuse_omitted_guard(guard, requester), value)
            }
            (GuardRequest::Remove, Some(value)) => (OmittedGuardAction::Remove, value),
        };

        match action {
            OmittedGuardAction::Remove => {
                self.setters.forget(guard);
                self.settled.removed.push(guard);
            }
            OmittedGuardAction::Refuse => self.refused.push((guard, format_option(value))),
            OmittedGuardAction::Keep if self.setters.get(guard).is_none() => {
                self.settled.unclaimed.push(guard);
            }
            OmittedGuardAction::Keep => {}
        }
        action != OmittedGuardAction::Remove
    }

    fn merge_kept_access_lists_into_request(&mut self, desired: &mut AttachRequest) {
        let named = desired.access_lists();
        let mut fallback = self.record.own_access_lists();
        let labels = &self.facts.label_lists;
        let [named_in, named_out] =
            format_inbound_and_outbound_lists(&named.without_lists_from_image_labels());
        let [current_in, current_out] = format_inbound_and_outbound_lists(&fallback);
        let [label_in, label_out] = format_inbound_and_outbound_lists(labels);

        let inbound = GuardRequest::new(named_in, desired.no_in);
        if !self.decide_if_recorded_access_list_stays(
            Guard::In,
            inbound,
            current_in,
            label_in.as_deref(),
        ) {
            fallback.inbound.clone_from(&labels.inbound);
        }
        let outbound = GuardRequest::new(named_out, desired.no_out);
        if !self.decide_if_recorded_access_list_stays(
            Guard::Out,
            outbound,
            current_out,
            label_out.as_deref(),
        ) {
            fallback.outbound.clone_from(&labels.outbound);
        }

        let lists = named
            .with_defaults(fallback)
            .with_inbound_default_deny_if_host(&self.record.owner.target);
        (desired.config.inbound, desired.config.outbound) = (lists.inbound, lists.outbound);
    }

    /// Returns whether the record's list, and not the label's, applies if the request has none.
    fn decide_if_recorded_access_list_stays(
        &mut self,
        guard: Guard,
        mut request: GuardRequest<String>,
        current: Option<String>,
        label: Option<&str>,
    ) -> bool {
        if matches!(request, GuardRequest::Omit) {
            if !self.resets || current.as_deref() == label {
                return true;
            }
            // Resetting these lists opens nothing: without one, the host accepts no connection.
            if current.as_deref() == Some("any") || self.record.is_host_target() {
                request = GuardRequest::Remove;
            }
        }

        let option = if guard == Guard::In { "--in" } else { "--out" };
        self.settle(guard, request, current, |list| command!(option).quoted(&list).to_string())
    }

    fn merge_kept_port_security_into_request(&mut self, desired: &mut AttachRequest) {
        let (record, facts) = (self.record, self.facts);
        let request =
            GuardRequest::new(desired.port_security.then_some(()), desired.no_port_security);
        let current =
            has_own_port_security(record, facts.network_requires_port_security).then_some(());

        if !self.resets && desired.wants_port_security().is_none() {
            desired.no_port_security = record.port_security == Some(false);
        }
        if self.settle(Guard::PortSecurity, request, current, |()| "--port-security".into()) {
            desired.port_security = true;
        }
    }

    /// Only a file resets the shaping, so nothing is refused here.
    fn merge_kept_shaping_into_request(&mut self, desired: &mut AttachRequest) {
        let no_option = |_| String::new();
        let request = GuardRequest::new(desired.shape, false);
        if self.settle(Guard::Limit, request, self.record.shape, no_option) {
            desired.shape = self.record.shape;
        }

        let current = find_shaping_of_unchanged_veth_peer(desired, self.record);
        let request = GuardRequest::new(desired.peer.as_ref().and_then(|peer| peer.shape), false);
        if self.settle(Guard::PeerLimit, request, current, no_option)
            && let Some(peer) = &mut desired.peer
        {
            peer.shape = current;
        }
    }
}

fn format_inbound_and_outbound_lists(lists: &AccessLists) -> [Option<String>; 2] {
    lists.format_access_list_per_direction().map(|(_, text)| text)
}

/// Returns the shaping of a veth pair's other end, if the request leads to the same target.
fn find_shaping_of_unchanged_veth_peer(
    desired: &AttachRequest,
    record: &AttachmentRecord,
) -> Option<TrafficShape> {
    let (requested, recorded) = desired.peer.as_ref().zip(record.peer.as_ref())?;
    let is_same_target = canonicalize_netns_path(&requested.target) == recorded.target;
    recorded.shape.filter(|_| is_same_target)
}
