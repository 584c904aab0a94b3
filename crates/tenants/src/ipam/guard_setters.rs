//! Records who has set each guard of a network, because a file or hook removes only its own.

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::NetworkRecord;
use netpipe_spec::guard::Guard;
use netpipe_spec::{NetworkName, NetworkSpec};

/// Attributes the guards in which `record` differs from `before` to the requester. `networks` are all
/// stored networks.
pub(super) fn record_who_changed_network_guards(
    ctx: &Context,
    record: &mut NetworkRecord,
    before: Option<&NetworkRecord>,
    networks: &[(NetworkName, NetworkRecord)],
) {
    let mut old = before.map_or_default(|before| before.spec.clone());
    // A network that joins a tenant finds that tenant's exit in place.
    if old.tenant != record.spec.tenant {
        record.guard_setters.forget(Guard::Exit);
        old.exit = networks
            .iter()
            .filter(|(_, other)| other.spec.tenant == record.spec.tenant)
            .find_map(|(_, other)| other.spec.exit.clone());
    }

    for guard in NetworkSpec::GUARDS {
        if !record.spec.has_guard(guard) {
            record.guard_setters.forget(guard);
        } else if !record.spec.has_same_value_for_guard_option(guard, &old) {
            let has_changed = true;
            record.guard_setters.record_who_set_guard(
                guard,
                &ctx.origin.guard_setter(),
                has_changed,
            );
        }
    }
}

/// Records that the requester has named the guards of `named`, if the network already had them.
/// `known` is an earlier copy of its record, which usually shows that there is nothing to write.
pub fn save_requester_of_unchanged_guards(
    ctx: &Context,
    name: &NetworkName,
    known: &NetworkRecord,
    named: &NetworkSpec,
) -> Result<()> {
    let with_notes = |record: &NetworkRecord| {
        let mut noted = record.clone();
        for guard in named.list_security_guards_that_are_set() {
            if named.has_same_value_for_guard_option(guard, &record.spec) {
                let has_changed = false;
                noted.guard_setters.record_who_set_guard(
                    guard,
                    &ctx.origin.guard_setter(),
                    has_changed,
                );
            }
        }
        (noted != *record).then_some(noted)
    };

    if with_notes(known).is_some()
        && let Some(before) = ctx.registry()?.network_record(name)?
        && let Some(after) = with_notes(&before)
    {
        ctx.registry()?.update_network(name, &before, &after)?;
    }
    Ok(())
}
