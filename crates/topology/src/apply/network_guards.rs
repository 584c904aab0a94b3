//! Decides what becomes of the guards that a request for an existing network omits.

use super::PruneMode;
use super::snapshot::HostRecordsSnapshot;
use netpipe_base::{Error, Result, command};
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::guard::{Guard, OmittedGuardAction, omitted_guards_error};
use netpipe_spec::topology::NetworkItem;
use netpipe_spec::{NetworkName, NetworkSpec};

/// Copies into `spec` the guards of `record` that it omits, and that the request may not remove.
///
/// # Errors
/// A conflict if a command resets options without naming a guard, or if a guard cannot stay.
pub(super) fn keep_omitted_guards(
    host_records: &HostRecordsSnapshot<'_>,
    NetworkItem { name, request, .. }: &NetworkItem,
    record: &NetworkRecord,
    spec: &mut NetworkSpec,
) -> Result<()> {
    let old = &record.spec;
    let left_tenant = old.tenant.as_ref().filter(|_| old.tenant != spec.tenant);
    let limit = match record {
        NetworkRecord { rate: Some(_), .. } => Some(("rate", command!("--rate none"))),
        NetworkRecord { max_connections: Some(_), .. } => {
            Some(("connection", command!("--max-connections default")))
        }
        _ => None,
    };
    if let Some(tenant) = left_tenant
        && let Some((kind, removal)) = limit
        && list_tenant_networks(host_records, old).count() == 1
    {
        let message = format!("tenant `{tenant}` would lose its {kind} limit with `{name}`");
        return Err(Error::conflict(message).with_hint(format!(
            "keep the tenant, or remove the limit first: {}",
            command!("netpipe tenant set", tenant, ..removal)
        )));
    }

    let resets_options = !request.is_partial && host_records.options.prune != PruneMode::No;
    let requester = host_records.ctx.origin.guard_setter();
    let mut refused = Vec::new();
    for guard in old.list_security_guards_that_are_set() {
        if spec.has_guard(guard) || request.removed_guards.contains(&guard) {
            continue;
        }

        let action = match guard {
            _ if !resets_options => OmittedGuardAction::Keep,
            Guard::Exit => {
                decide_whether_to_keep_tenant_exit(host_records, old, left_tenant.is_some())
            }
            _ => record.guard_setters.decide_keep_remove_or_refuse_omitted_guard(guard, &requester),
        };
        match action {
            OmittedGuardAction::Remove => {}
            OmittedGuardAction::Refuse if old.is_guard_an_allow_any_access_list(guard) => {}
            OmittedGuardAction::Refuse => refused.push((guard, old.format_guard_option(guard))),
            // The exit would become that of the new tenant's other networks too.
            OmittedGuardAction::Keep if guard == Guard::Exit && left_tenant.is_some() => {
                let message = format!("network `{name}` would lose the exit of its tenant");
                return Err(Error::conflict(message).with_hint(format!(
                    "keep the tenant, or remove the exit first: {}",
                    command!("netpipe network add", name, "--no-exit")
                )));
            }
            OmittedGuardAction::Keep => spec.copy_guard_option_from_other_spec(guard, old),
        }
    }

    if refused.is_empty() {
        return Ok(());
    }
    let error = omitted_guards_error(&format!("network `{name}`"), &refused);
    Err(match left_tenant {
        Some(tenant) if spec.tenant.is_none() => {
            error.with_hint(format!("to keep the tenant, also add --tenant {tenant}"))
        }
        _ => error,
    })
}

/// An exit belongs to the whole tenant. So it stays for a network that the request does not reach, and
/// if anybody else has named it for any network.
fn decide_whether_to_keep_tenant_exit(
    host_records: &HostRecordsSnapshot<'_>,
    old: &NetworkSpec,
    leaves_tenant: bool,
) -> OmittedGuardAction {
    let requester = host_records.ctx.origin.guard_setter();
    let mut action = OmittedGuardAction::Keep;
    for (name, record) in list_tenant_networks(host_records, old) {
        let mut items = host_records.topology.networks.iter();
        let is_reached =
            items.any(|item| item.name == *name) || host_records.pruned_networks.contains(name);
        if !is_reached && !leaves_tenant {
            return OmittedGuardAction::Keep;
        }

        match record
            .guard_setters
            .decide_keep_remove_or_refuse_omitted_guard(Guard::Exit, &requester)
        {
            OmittedGuardAction::Keep if record.guard_setters.get(Guard::Exit).is_none() => {}
            OmittedGuardAction::Keep => return OmittedGuardAction::Keep,
            other => action = other,
        }
    }
    action
}

fn list_tenant_networks<'r>(
    host_records: &'r HostRecordsSnapshot<'_>,
    spec: &'r NetworkSpec,
) -> impl Iterator<Item = &'r (NetworkName, NetworkRecord)> {
    let networks = host_records.networks.iter();
    networks.filter(|(_, record)| record.spec.tenant == spec.tenant)
}
