//! Applies an `attach` hook to one running target, in place of the outdated links that conflict with it.

use clap::{Args as _, FromArgMatches as _};

use super::conflicts::AttachRequestWithNetwork;
use super::project::{LockedProjectHooks, group_container_names_by_service};
use super::runs::does_run_supersede;
use crate::apply::{ExactObjectRequest, repairs};
use netpipe_attach::attach::compare::find_matching_attachment;
use netpipe_attach::attach::neighbour_mtu::NeighbourMtuUpdate;
use netpipe_attach::attach::{self, AttachChangeKind, AttachOutcome};
use netpipe_attach::detach::{self, InterfaceSelector};
use netpipe_attach::{publish, record_update};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_lookup::ResolvedTarget;
use netpipe_reconcile::ObjectId;
use netpipe_registry::compose_hooks::{AttachHook, HookedInterface};
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::options::format_clap_error;
use netpipe_spec::{AttachLinkArgs, AttachLinkOptions, AttachRequest, Target};

/// How a request reaches its target.
enum AttachMode<'r> {
    /// As the command does: it creates a link, or adds to this one.
    AsTyped(Option<&'r AttachmentRecord>),
    /// As `--exact` does.
    Overwrite(&'r AttachmentRecord),
}

pub(super) fn parse_hook_args(hook: &AttachHook) -> Result<AttachLinkArgs> {
    let grammar = clap::Command::new("attach")
        .no_binary_name(true)
        .disable_help_flag(true);
    let matches = AttachLinkArgs::augment_args(grammar).try_get_matches_from(&hook.words);
    matches
        .and_then(|found| AttachLinkArgs::from_arg_matches(&found))
        .map_err(|error| Error::usage(format_clap_error(&error)))
}

/// Neighbours that have inherited the link's MTU lose it too.
pub(super) fn detach_and_update_neighbour_mtus(ctx: &Context, owner: &AttachmentId) -> Result<()> {
    let Some(record) = ctx.registry()?.attachment(owner)? else {
        return Ok(());
    };
    let remove = || {
        detach::detach_interfaces(
            ctx,
            &owner.target,
            &InterfaceSelector::Named(owner.ifname.clone()),
        )
        .map(drop)
    };
    match NeighbourMtuUpdate::plan_for_detach(ctx, &record)? {
        Some(resize) => resize.apply_then_run(ctx, remove),
        None => remove(),
    }
}

/// Whether `-i` has chosen the name of the interface.
fn has_custom_ifname(record: &AttachmentRecord) -> bool {
    let stem = record
        .owner
        .ifname
        .as_str()
        .trim_end_matches(|it: char| it.is_ascii_digit());
    record.named == Some(true) && !matches!(stem, "eth" | "np") && !record.is_host_target()
}

/// Copies the access lists and port security of another hook of the same link, so that the link is never open between
/// the two.
fn copy_security_options(request: &mut AttachRequest, other: AttachLinkOptions) {
    request.inbound = other.inbound.or(request.inbound.take());
    request.outbound = other.outbound.or(request.outbound.take());
    request.port_security |= other.port_security && !request.no_port_security;
}

impl LockedProjectHooks {
    pub fn build_request(&self, hook: &AttachHook, target: &Target) -> Result<AttachRequest> {
        let mut args = attach::resolve_link_arg_as_network(&self.ctx, parse_hook_args(hook)?)?;
        // As on Docker's networks, a one-off job takes no traffic from its service.
        if self.find_container(target).is_some_and(|it| it.is_one_off) {
            args.options.publish.clear();
            args.options.aliases.clear();
            args.options.services.clear();
        }

        let mut request = attach::build_request(&self.ctx, target.clone(), args)?;
        request.no_service = hook.no_service;
        if let Some(peer) = &mut request.peer {
            peer.target = self
                .ctx
                .with_compose_services(group_container_names_by_service(&self.containers))
                .resolve_compose_service(&peer.target)?;
        }
        Ok(request)
    }

    pub fn attach_target(
        &mut self,
        position: usize,
        hook: &AttachHook,
        resolved_target: &ResolvedTarget,
    ) -> Result<AttachOutcome> {
        let ctx = &self.ctx.clone();
        let request = self.build_request(hook, &resolved_target.target)?;
        let placed = AttachRequestWithNetwork::new(request, &ctx.registry()?.readable_networks()?);
        let records = restore_links_of_recreated_container(ctx, resolved_target)?;

        let mode = self.choose_attach_mode(position, &placed, &records);
        let reused = match mode {
            AttachMode::AsTyped(record) => record,
            AttachMode::Overwrite(record) => Some(record),
        };
        self.remove_outdated_conflicts(position, &placed, reused)?;

        let mut request = placed.request.clone();
        let mut outcome = match mode {
            AttachMode::AsTyped(_) if !hook.exact => attach::attach_target(ctx, &request, None)?,
            AttachMode::AsTyped(_) => attach_with_exact_options(ctx, request)?,
            AttachMode::Overwrite(record) => {
                request.ifname = Some(record.owner.ifname.clone());
                let additions = self.list_hooks_extending_link(position, &placed, record);
                for addition in &additions {
                    copy_security_options(&mut request, parse_hook_args(addition)?.options);
                }
                let outcome = attach_with_exact_options(ctx, request)?;
                self.expire_overwritten_hooks(position, &record.owner, &additions);
                outcome
            }
        };

        if !matches!(
            outcome.change,
            AttachChangeKind::Unchanged | AttachChangeKind::Repaired
        ) {
            self.touched.push(outcome.record.owner.clone());
        }
        if outcome.change == AttachChangeKind::Attached {
            self.created.push(outcome.record.owner.clone());
        }
        if self.may_adopt_attachment(&outcome.record) {
            outcome.record.topology = Some(self.record.topology.clone());
            record_update::update_attachment_record_only(ctx, &outcome.record.owner, |record| {
                record.topology.clone_from(&outcome.record.topology);
            })?;
        }
        Ok(outcome)
    }

    /// The other hooks that add to a link which stays in its network. The link's first hook has created it, and is the
    /// one that an edit replaces.
    fn list_hooks_extending_link(
        &self,
        position: usize,
        placed: &AttachRequestWithNetwork,
        record: &AttachmentRecord,
    ) -> Vec<AttachHook> {
        let own = &self.record.hooks[position];
        let has_predecessor = own.find_requested_link(&record.owner).is_none();
        // The predecessor has expired once the first replica is done.
        let others = self.record.hooks.iter().filter(|hook| {
            *hook != own
                && hook.as_attach().is_some()
                && hook
                    .links
                    .iter()
                    .any(|link| link.matches_attachment(&record.owner))
        });

        let additions = others
            .skip(has_predecessor.into())
            .filter(|hook| !hook.expired && placed.shares_segment(record));
        additions
            .filter_map(|hook| hook.as_attach().cloned())
            .collect()
    }

    /// Keeps the address of a stopped container for its edited hook. The container starts with the old link, so that
    /// link must be in the same network and have the same guards.
    pub fn keep_link_of_stopped_container(
        &mut self,
        position: usize,
        target: &Target,
    ) -> Result<()> {
        let hook = &self.record.hooks[position];
        let has_link = hook.links.iter().any(|link| link.target == *target);
        let Some(attach) = hook.as_attach().filter(|_| !has_link) else {
            return Ok(());
        };

        let registry = self.ctx.registry()?;
        let placed = AttachRequestWithNetwork::new(
            self.build_request(attach, target)?,
            &registry.readable_networks()?,
        );
        let records = registry.attachments_of_target(target)?;
        if let AttachMode::Overwrite(record) = self.choose_attach_mode(position, &placed, &records)
            && placed.shares_segment(record)
            && placed.request.wants_auto_address()
            && placed.request.access_lists() == record.own_access_lists()
            && (record.has_port_security() || !placed.request.port_security)
        {
            self.record.hooks[position].links.push(HookedInterface {
                target: target.clone(),
                ifname: record.owner.ifname.clone(),
                container: None,
                stale: true,
            });
        }
        Ok(())
    }

    /// The hooks of earlier releases did not mark their links.
    fn may_adopt_attachment(&self, record: &AttachmentRecord) -> bool {
        let has_owner = record.topology.is_some()
            || record.engine_network.is_some()
            || record.at_start.is_some();
        !has_owner && self.find_container(&record.owner.target).is_some()
    }

    /// Whether only an outdated hook, or none, requests an attachment of the project.
    pub fn is_attachment_outdated(&self, position: usize, record: &AttachmentRecord) -> bool {
        let mut valid = self
            .list_other_current_hooks(position)
            .chain([&self.record.hooks[position]]);
        self.owns_attachment(record)
            && valid.all(|hook| hook.find_requested_link(&record.owner).is_none())
    }

    fn choose_attach_mode<'r>(
        &self,
        position: usize,
        placed: &AttachRequestWithNetwork,
        records: &'r [AttachmentRecord],
    ) -> AttachMode<'r> {
        let request = &placed.request;
        let matching = find_matching_attachment(request, records)
            .filter(|(_, found)| found.conflicts.is_empty());
        let matching = matching.map(|(record, _)| record);
        let hook = &self.record.hooks[position];

        // A repeated hook only adds, because later hooks may have given its link access lists or more addresses.
        let mut owned = records.iter().filter(|record| self.owns_attachment(record));
        if let Some((record, claim)) =
            owned.find_map(|record| Some((record, hook.find_requested_link(&record.owner)?)))
        {
            let mut other_claims = self
                .list_other_current_hooks(position)
                .filter_map(|it| it.find_requested_link(&record.owner));
            let is_intact = !claim.stale && matching == Some(record);
            if is_intact || other_claims.any(|claim| !claim.stale) {
                return AttachMode::AsTyped(Some(record));
            }
            return AttachMode::Overwrite(record);
        }

        if matching.is_some_and(|record| !self.is_attachment_outdated(position, record)) {
            return AttachMode::AsTyped(matching);
        }
        let fits_name = |record: &&AttachmentRecord| match &request.ifname {
            Some(name) => *name == record.owner.ifname,
            None => !has_custom_ifname(record),
        };
        let blocking = records.iter().filter(|record| {
            placed.is_blocked_by(record)
                && (self.is_attachment_outdated(position, record)
                    || self.may_adopt_attachment(record))
        });
        // If its hook is still to come, a link gets a static address back, but not always an automatic one.
        let on_segment = records.iter().filter(|record| {
            !record.auto
                && placed.shares_segment(record)
                && self.is_attachment_outdated(position, record)
        });
        let replaced = matching
            .into_iter()
            .chain(
                blocking
                    .clone()
                    .filter(|record| placed.shares_segment(record)),
            )
            .chain(blocking)
            .chain(on_segment)
            .find(fits_name);
        replaced.map_or(AttachMode::AsTyped(None), AttachMode::Overwrite)
    }

    /// Takes from outdated attachments what the request needs, so that two services can swap addresses or ports.
    fn remove_outdated_conflicts(
        &mut self,
        position: usize,
        placed: &AttachRequestWithNetwork,
        reused: Option<&AttachmentRecord>,
    ) -> Result<()> {
        for record in self.list_attachments()? {
            if reused.is_some_and(|it| it.owner == record.owner)
                || !self.is_attachment_outdated(position, &record)
            {
                continue;
            }

            let kept_ports = placed.list_nonconflicting_ports(&record);
            if placed.is_blocked_by(&record) {
                self.detach_conflicting_link(position, record.owner)?;
            } else if kept_ports != record.publish {
                publish::replace_published_ports(&self.ctx, &record, kept_ports)?;
                self.touched.push(record.owner);
            }
        }
        Ok(())
    }

    /// Removes an outdated link that is in the way of the hook at `position`. It returns if that hook fails.
    pub fn detach_conflicting_link(&mut self, position: usize, owner: AttachmentId) -> Result<()> {
        detach_and_update_neighbour_mtus(&self.ctx, &owner)?;
        self.expire_overwritten_hooks(position, &owner, &[]);
        self.touched.push(owner);
        Ok(())
    }

    /// Keeps the outdated hooks of an interface from being applied to further containers.
    fn expire_overwritten_hooks(
        &mut self,
        position: usize,
        owner: &AttachmentId,
        kept: &[AttachHook],
    ) {
        let run = self.record.hooks[position].run.clone();
        for hook in &mut self.record.hooks {
            let is_kept = hook.as_attach().is_some_and(|it| kept.contains(it));
            if !is_kept
                && hook.find_requested_link(owner).is_some()
                && does_run_supersede(&run, &hook.run, &self.containers)
            {
                hook.links.retain(|link| !link.matches_attachment(owner));
                hook.expired = true;
            }
        }
    }
}

/// Gives a recreated container the links of its predecessor, with their addresses. Returns its attachments.
fn restore_links_of_recreated_container(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let is_inherited = |record: &AttachmentRecord| {
        record.container != resolved_target.container && record.engine_network.is_none()
    };

    for record in registry
        .attachments_of_target(&resolved_target.target)?
        .into_iter()
        .filter(is_inherited)
    {
        let id = ObjectId {
            kind: netpipe_reconcile::ObjectKind::Attachment,
            key: keys::attachment_key(&record.owner),
        };
        match repairs::reconcile_object_with_record(ctx, &id) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::Interrupted(_) | ErrorKind::Unreachable
                ) =>
            {
                return Err(error);
            }
            // The hook may correct the setting that cannot be restored. Its `attach` drops the old record.
            Err(error) => tracing::debug!(%error, "the predecessor's link cannot be restored"),
            Ok(_) => {}
        }
    }

    let mut records = registry.attachments_of_target(&resolved_target.target)?;
    records.retain(|record| !is_inherited(record));
    Ok(records)
}

fn attach_with_exact_options(ctx: &Context, request: AttachRequest) -> Result<AttachOutcome> {
    let result = ExactObjectRequest::for_attachment(ctx, request, None)?.apply(ctx)?;
    result.attachment.ok_or_else(|| {
        Error::conflict("another command has attached the container meanwhile")
            .with_hint("try again")
    })
}
