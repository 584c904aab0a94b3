//! The order in which attachments are removed. Each phase runs for all of them before the next, so
//! that they share the store's reads and transactions, and each bridge is cleaned up once.

use std::collections::{BTreeMap, BTreeSet};

use super::{kernel_removal, network_dns};
use crate::access::labels;
use crate::link::{displaced_config, promiscuous};
use crate::publish;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::targets::target_state::TargetPresence;
use netpipe_host::dns::bypass_guard;
use netpipe_registry::record::AttachmentRecord;
use netpipe_tenants::access::container_guard;

pub(crate) type RemovalRequest<'a> = (TargetPresence<'a>, &'a AttachmentRecord);

/// Detaches each attachment, and returns the results in order. The caller holds the targets' locks.
/// No two attachments may be in one target, because each may pass saved routes on to the next.
pub(crate) fn remove_attachments(
    ctx: &Context,
    requests: &[RemovalRequest<'_>],
) -> Vec<Result<()>> {
    if requests.len() > 1
        && let Ok(results) = run_attachment_removal_phases(ctx, requests)
    {
        return results;
    }

    // One link's lock must not fail the other links' attachments, nor be waited for by each of its own.
    let mut timeouts: BTreeMap<_, Error> = BTreeMap::new();
    let mut results = Vec::new();
    for &(presence, record) in requests {
        if let Some(error) = timeouts.get(&record.link) {
            results.push(Err(error.duplicate()));
            continue;
        }
        match run_attachment_removal_phases(ctx, &[(presence, record)]) {
            Ok(result) => results.extend(result),
            Err(error) => {
                if error.kind() == ErrorKind::Unreachable {
                    timeouts.insert(&record.link, error.duplicate());
                }
                results.push(Err(error));
            }
        }
    }
    results
}

/// # Errors
/// No removal has begun.
fn run_attachment_removal_phases(
    ctx: &Context,
    requests: &[RemovalRequest<'_>],
) -> Result<Vec<Result<()>>> {
    let registry = ctx.registry()?;
    let records = || requests.iter().map(|(_, record)| *record);
    let target_locks = records().map(|record| ctx.lock_target_and_peer(record));
    let _target_locks = target_locks.collect::<Result<Vec<_>>>()?;
    // These are held until the records are deleted, so that exactly one user is a link's last.
    let links = BTreeSet::from_iter(records().map(|record| &record.link));
    let _link_locks = if records().all(|record| record.detaching) {
        // The detach has already begun, so a signal must not interrupt the wait for the locks.
        ctx.lock_links_uninterruptibly(&mut ctx.open_host_netlink()?, &links)?
    } else {
        ctx.lock_links(&mut ctx.open_host_netlink()?, &links)?
    };

    let mut progress =
        Progress { removals: Vec::new(), results: requests.iter().map(|_| Ok(())).collect() };
    // Use the records as they are stored now: detaching another attachment may have added routes or
    // sysctls to restore.
    let owners = Vec::from_iter(records().map(|record| &record.owner));
    let mut marked = registry.mark_detaching(&owners)?.into_iter().peekable();
    for (position, &(presence, requested)) in requests.iter().enumerate() {
        if let Some(record) = marked.next_if(|record| record.owner == requested.owner) {
            progress.removals.push(Removal { position, presence, record });
        }
    }

    progress.run_phase_for_each_removal(|removal| {
        kernel_removal::tear_down_link(ctx, removal.presence, &removal.record)
    });
    progress.run_phase_once_per_host_link(|records| {
        kernel_removal::delete_unused_host_links_and_rules(ctx, records)
    });
    progress.run_phase_for_all_removals_at_once(|records| {
        publish::withdraw_ports_and_access_lists(ctx, records)
    });
    progress.run_phase_for_each_removal(|removal| release_nft_rules_in_target_netns(ctx, removal));

    // If the snapshot fails, so does each read.
    let snapshot = (requests.len() > 1).then(|| ctx.records.take_snapshot());
    progress.run_phase_for_each_removal(|removal| {
        displaced_config::hand_saved_settings_to_sibling_links(ctx, &removal.record)
    });
    drop(snapshot);
    progress.run_phase_for_all_removals_at_once(|records| registry.delete_attachments(records));

    for removal in &progress.removals {
        promiscuous::disable_promiscuous_after_last_user(ctx, &removal.record);
        // The engine rewrites the `resolv.conf` of a stopped container at its next start.
        if !matches!(removal.presence, TargetPresence::Gone) {
            network_dns::withdraw_nameservers(ctx, &removal.record);
        }
    }
    Ok(progress.results)
}

/// A link with access lists has tables in the container.
fn release_nft_rules_in_target_netns(ctx: &Context, removal: &Removal<'_>) -> Result<()> {
    let TargetPresence::Here(resolved_target) = removal.presence else {
        return Ok(());
    };
    let record = &removal.record;
    bypass_guard::release_docker_dns_block_of_link(record, &resolved_target.netns)?;
    let labels = labels::read_access_lists_left_after_detach(ctx, resolved_target, record);
    container_guard::sync_container_filter_after_detach(
        ctx,
        record,
        &labels,
        &resolved_target.netns,
    )
}

struct Removal<'a> {
    /// The index of the request and of its result.
    position: usize,
    presence: TargetPresence<'a>,
    record: AttachmentRecord,
}

/// A removal that fails takes no part in later phases. So it keeps its record, and still counts as
/// a user of its link.
struct Progress<'a> {
    removals: Vec<Removal<'a>>,
    results: Vec<Result<()>>,
}

impl Progress<'_> {
    fn run_phase_for_each_removal(&mut self, phase: impl Fn(&Removal<'_>) -> Result<()>) {
        self.removals.retain(|removal| {
            self.results[removal.position] = phase(removal);
            self.results[removal.position].is_ok()
        });
    }

    /// If the phase fails for all together, repeats it for each, to find those that are at fault.
    fn run_phase_for_all_removals_at_once(
        &mut self,
        phase: impl Fn(&[&AttachmentRecord]) -> Result<()>,
    ) {
        let records = Vec::from_iter(self.removals.iter().map(|removal| &removal.record));
        if records.len() < 2 || phase(&records).is_err() {
            self.run_phase_for_each_removal(|removal| phase(&[&removal.record]));
        }
    }

    fn run_phase_once_per_host_link(&mut self, phase: impl Fn(&[AttachmentRecord]) -> Result<()>) {
        let mut by_link: BTreeMap<_, (Vec<_>, Vec<_>)> = BTreeMap::new();
        for Removal { position, record, .. } in &self.removals {
            let link = (record.link.clone(), record.kind.to_string());
            let (positions, records) = by_link.entry(link).or_default();
            positions.push(*position);
            records.push(record.clone());
        }

        for (positions, records) in by_link.into_values() {
            if let Err(error) = phase(&records) {
                self.mark_removals_failed(positions, &error);
            }
        }
    }

    fn mark_removals_failed(&mut self, positions: impl IntoIterator<Item = usize>, error: &Error) {
        for position in positions {
            self.results[position] = Err(error.duplicate());
        }
        self.removals.retain(|removal| self.results[removal.position].is_ok());
    }
}
