//! Applies an `attach` hook to one running container. This file decides only which link is the
//! hook's; `netpipe_attach` decides how that link changes.
//!
//! A recorded hook *claims* its links. A link of the project that no current hook claims is *outdated*,
//! and a new hook may take it over. A claim is *stale* if its hook must be applied again.

use clap::{Args as _, FromArgMatches as _};

use super::conflicts::HookAttachRequest;
use super::project::{LockedProjectHooks, group_container_names_by_service};
use super::runs::does_sidecar_run_override_earlier;
use crate::apply::repairs;
use netpipe_attach::attach::compare::find_matching_attachment;
use netpipe_attach::attach::{self, AttachChangeKind, AttachOutcome, AttachmentChangeMode};
use netpipe_attach::detach::{self, InterfaceSelector};
use netpipe_attach::{publish, record_update};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_lookup::ResolvedTarget;
use netpipe_reconcile::ObjectId;
use netpipe_registry::compose_hooks::{AttachHook, HookedInterface, RecordedHook};
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::options::format_clap_error;
use netpipe_spec::{AttachLinkArgs, AttachLinkOptions, AttachRequest, Target};

enum HookLink<'r> {
    New,
    /// The hook runs as typed, so the options that it omits stay.
    Shared(&'r AttachmentRecord),
    /// The options that earlier hooks have given this link are reset.
    Replaced(&'r AttachmentRecord),
}

impl LockedProjectHooks {
    /// Turns a recorded hook's arguments into the request for one container of its service.
    pub fn build_request(&self, hook: &AttachHook, target: &Target) -> Result<AttachRequest> {
        let mut args = attach::resolve_link_arg_as_network(&self.ctx, parse_hook_args(hook)?)?;

        // Give a one-off container (`docker compose run`) no ports, aliases or services, so that it
        // receives none of its service's traffic, as on Docker's networks.
        if self.find_container(target).is_some_and(|container| container.is_one_off) {
            args.options.publish.clear();
            args.options.aliases.clear();
            args.options.services.clear();
        }

        let mut request = attach::build_request(&self.ctx, target.clone(), args)?;
        request.no_service = hook.no_service;
        // The other end of a veth pair may be given as a Compose service, which has to be resolved
        // to its container.
        if let Some(peer) = &mut request.peer {
            peer.target = self
                .ctx
                .with_compose_services(group_container_names_by_service(&self.containers))
                .resolve_compose_service(&peer.target)?;
        }
        Ok(request)
    }

    /// Applies the `attach` hook at `position` to one running target. Reuses or overwrites an
    /// existing link where possible. A link of one of the project's containers that belongs to
    /// nothing else becomes the project's.
    pub fn attach_target(
        &mut self,
        position: usize,
        hook: &AttachHook,
        resolved_target: &ResolvedTarget,
    ) -> Result<AttachOutcome> {
        let ctx = &self.ctx.clone();
        let request = self.build_request(hook, &resolved_target.target)?;
        let hook_attach_request =
            HookAttachRequest::new(request, &ctx.registry()?.list_decodable_networks()?);
        let records = restore_links_of_recreated_container(ctx, resolved_target)?;

        let link = self.choose_existing_link_for_hook(position, &hook_attach_request, &records);
        let reused_record = match link {
            HookLink::New => None,
            HookLink::Shared(record) | HookLink::Replaced(record) => Some(record),
        };
        // Clear other outdated links out of the way first, sparing the one that the hook reuses.
        self.free_resources_of_outdated_attachments(position, &hook_attach_request, reused_record)?;
        if !matches!(link, HookLink::Shared(_)) {
            for record in records.iter().filter(|record| Some(*record) != reused_record) {
                if self.is_link_of_expired_hook(record) {
                    self.detach_conflicting_link(position, record)?;
                }
            }
        }

        let request = &hook_attach_request.request;
        let mut outcome = match link {
            HookLink::Replaced(record) => self.overwrite_link_with_new_hook_settings(
                position,
                hook,
                &hook_attach_request,
                record,
            )?,
            _ if hook.exact => {
                attach::change_attachment(ctx, request, AttachmentChangeMode::Exact, None)?
            }
            _ => attach::attach_target(ctx, request, None)?,
        };

        self.remember_for_rollback(&outcome);
        self.adopt_if_unowned(&mut outcome.record)?;
        Ok(outcome)
    }

    /// Gives the link in `record` the request's settings in place of those of earlier hooks, and
    /// expires these.
    fn overwrite_link_with_new_hook_settings(
        &mut self,
        position: usize,
        hook: &AttachHook,
        hook_attach_request: &HookAttachRequest,
        record: &AttachmentRecord,
    ) -> Result<AttachOutcome> {
        let extending_hooks = self.list_hooks_extending_link(position, hook_attach_request, record);
        let hooks_of_link = self.record.hooks.iter().filter(|other| other.has_link(&record.owner));
        let replaced = hooks_of_link
            .filter_map(RecordedHook::as_attach)
            .filter(|other| !extending_hooks.contains(other))
            .chain(&self.rolled_back)
            .map(parse_hook_args)
            .collect::<Result<Vec<_>>>()?;
        self.adopt_guards_of_hooks(record, &replaced)?;

        // A link of the project without a recorded hook comes from a hook that was killed.
        let has_only_hook_settings = replaced.is_empty() && self.owns_attachment(record);
        let mut request = if hook.exact || has_only_hook_settings {
            hook_attach_request.request.clone()
        } else {
            self.merge_settings_not_set_by_hooks(hook_attach_request, record, &replaced)?
        };
        request.ifname = Some(record.owner.ifname.clone());
        for extending_hook in &extending_hooks {
            copy_security_options(&mut request, parse_hook_args(extending_hook)?.options);
        }

        let outcome =
            attach::change_attachment(&self.ctx, &request, AttachmentChangeMode::Exact, None)?;
        self.expire_overwritten_hooks(position, &record.owner, &extending_hooks);
        Ok(outcome)
    }

    /// Notes which links the hook has changed or created, so that they can be rolled back if it
    /// fails.
    fn remember_for_rollback(&mut self, outcome: &AttachOutcome) {
        // `touched` lists every link whose settings have changed, and `created` the new ones among
        // them.
        if !matches!(outcome.change, AttachChangeKind::Unchanged | AttachChangeKind::Repaired) {
            self.touched.push(outcome.record.owner.clone());
        }
        if outcome.change == AttachChangeKind::Attached {
            self.created.push(outcome.record.owner.clone());
        }
    }

    /// Records `attachment` as the project's, in that value and in the store, if
    /// `may_adopt_attachment` allows it.
    fn adopt_if_unowned(&self, attachment: &mut AttachmentRecord) -> Result<()> {
        if !self.may_adopt_attachment(attachment) {
            return Ok(());
        }

        attachment.topology = Some(self.record.topology.clone());
        record_update::update_attachment_record_only(&self.ctx, &attachment.owner, |stored| {
            stored.topology.clone_from(&attachment.topology);
        })?;
        Ok(())
    }

    /// Returns the other `attach` hooks that add settings to the link in `record`, or none if the
    /// request moves that link to another segment. The hook that created the link is left out,
    /// because the edited hook at `position` replaces it.
    fn list_hooks_extending_link(
        &self,
        position: usize,
        hook_attach_request: &HookAttachRequest,
        record: &AttachmentRecord,
    ) -> Vec<AttachHook> {
        if !hook_attach_request.shares_segment(record) {
            return Vec::new();
        }

        let current_hook = &self.record.hooks[position];
        let mut other_hooks = self.record.hooks.iter().filter(|hook| {
            *hook != current_hook && hook.as_attach().is_some() && hook.has_link(&record.owner)
        });

        // If the link is not yet in the current hook's `links`, the first other hook is the one
        // that the current hook replaces. That one may already have expired, when the service's
        // first replica was handled. So drop it before the expired hooks are filtered out.
        if current_hook.find_interface_requested_by_hook(&record.owner).is_none() {
            other_hooks.next();
        }
        other_hooks
            .filter(|hook| !hook.expired)
            .filter_map(|hook| hook.as_attach().cloned())
            .collect()
    }

    /// Assigns a stopped container's existing link to its edited hook, so that the container keeps
    /// its address. The container starts with the old link, so that link must be in the same
    /// network and have the same access lists and port security, unless it has guards of others.
    pub fn keep_link_of_stopped_container(
        &mut self,
        position: usize,
        target: &Target,
    ) -> Result<()> {
        let hook = &self.record.hooks[position];
        let has_link = hook.links.iter().any(|link| link.target == *target);
        if has_link {
            return Ok(());
        }
        let Some(attach) = hook.as_attach() else {
            return Ok(());
        };

        let registry = self.ctx.registry()?;
        let hook_attach_request = HookAttachRequest::new(
            self.build_request(attach, target)?,
            &registry.list_decodable_networks()?,
        );
        let records = registry.attachments_of_target(target)?;

        // Only a link that the hook would overwrite on a running container is a candidate.
        let link = self.choose_existing_link_for_hook(position, &hook_attach_request, &records);
        let HookLink::Replaced(record) = link else {
            return Ok(());
        };

        let request = &hook_attach_request.request;
        let is_equally_protected = request.access_lists() == record.own_access_lists()
            && (record.has_port_security() || !request.port_security);
        // Assign the link to the hook if the hook lets netpipe choose the address, and keeps the
        // segment and the protection. With `stale` set, the hook is still applied to the link
        // later.
        let keeps_address =
            hook_attach_request.shares_segment(record) && request.wants_auto_address();
        if (keeps_address && is_equally_protected) || self.find_guard_of_others(record).is_some() {
            self.record.hooks[position].links.push(HookedInterface {
                target: target.clone(),
                ifname: record.owner.ifname.clone(),
                container: None,
                stale: true,
            });
        }
        Ok(())
    }

    /// Returns whether the attachment is in one of the project's containers and belongs to nothing,
    /// so that the project may take it as its own.
    fn may_adopt_attachment(&self, record: &AttachmentRecord) -> bool {
        let has_owner = record.topology.is_some()
            || record.engine_network.is_some()
            || record.at_start.is_some();
        !has_owner && self.find_container(&record.owner.target).is_some()
    }

    /// Returns whether an attachment belongs to the project, but no current hook requests it.
    pub fn is_attachment_outdated(&self, position: usize, record: &AttachmentRecord) -> bool {
        let mut current_hooks =
            self.list_other_current_hooks(position).chain([&self.record.hooks[position]]);
        self.owns_attachment(record)
            && current_hooks
                .all(|hook| hook.find_interface_requested_by_hook(&record.owner).is_none())
    }

    /// Returns whether only expired hooks have asked for this link of the project.
    fn is_link_of_expired_hook(&self, record: &AttachmentRecord) -> bool {
        let hooks = self.record.hooks.iter();
        let mut hooks = hooks
            .filter(|hook| hook.as_attach().is_some() && hook.has_link(&record.owner))
            .peekable();
        self.owns_attachment(record) && hooks.peek().is_some() && hooks.all(|hook| hook.expired)
    }

    /// Chooses among the target's `records`: the link that the hook has already, a link that fits it,
    /// or one to take over.
    fn choose_existing_link_for_hook<'r>(
        &self,
        position: usize,
        hook_attach_request: &HookAttachRequest,
        records: &'r [AttachmentRecord],
    ) -> HookLink<'r> {
        let request = &hook_attach_request.request;
        let fitting_record = find_matching_attachment(request, records)
            .filter(|(_, diff)| diff.conflicts.is_empty())
            .map(|(record, _)| record);

        if let Some(link) = self.find_link_of_repeated_hook(position, records, fitting_record) {
            return link;
        }
        // The fitting link is still wanted, by another hook or by someone outside the project, so
        // its settings must stay.
        if let Some(record) = fitting_record
            && !self.is_attachment_outdated(position, record)
        {
            return HookLink::Shared(record);
        }
        match self.find_link_to_overwrite(position, hook_attach_request, records, fitting_record) {
            Some(record) => HookLink::Replaced(record),
            None => HookLink::New,
        }
    }

    /// Returns the link of a repeated hook, which already has one of `records` in its `links`.
    /// Returns `None` if it has none of them.
    ///
    /// `fitting_record` is the attachment that does not conflict with the request, if any.
    fn find_link_of_repeated_hook<'r>(
        &self,
        position: usize,
        records: &'r [AttachmentRecord],
        fitting_record: Option<&AttachmentRecord>,
    ) -> Option<HookLink<'r>> {
        let hook = &self.record.hooks[position];
        for record in records.iter().filter(|record| self.owns_attachment(record)) {
            let Some(claim) = hook.find_interface_requested_by_hook(&record.owner) else {
                continue;
            };

            // A repeated hook normally just adds settings, because later hooks may have given its
            // link access lists or more addresses. A link that is flagged `stale`, or no longer
            // fits the request, is overwritten instead. That is skipped if another hook is up to
            // date on the link.
            let is_intact = !claim.stale && fitting_record == Some(record);
            if is_intact || self.is_other_hook_applied_to_attachment(position, record) {
                return Some(HookLink::Shared(record));
            }
            return Some(HookLink::Replaced(record));
        }
        None
    }

    /// Returns whether another current hook has been applied to the attachment, and need not be
    /// applied to it again.
    fn is_other_hook_applied_to_attachment(
        &self,
        position: usize,
        record: &AttachmentRecord,
    ) -> bool {
        self.list_other_current_hooks(position)
            .filter_map(|other_hook| other_hook.find_interface_requested_by_hook(&record.owner))
            .any(|claim| !claim.stale)
    }

    /// Returns the existing link that a new or edited hook takes over. The link's name must fit the
    /// request.
    ///
    /// The candidates are, best first:
    ///
    /// - `fitting_record`, which does not conflict with the request.
    /// - A link on the request's layer 2 segment that blocks the request.
    /// - Any other link that blocks the request.
    /// - An outdated link on the request's segment, as when the user has changed only the address.
    /// - The link of a hook that this one replaces.
    fn find_link_to_overwrite<'r>(
        &self,
        position: usize,
        hook_attach_request: &HookAttachRequest,
        records: &'r [AttachmentRecord],
        fitting_record: Option<&'r AttachmentRecord>,
    ) -> Option<&'r AttachmentRecord> {
        let request = &hook_attach_request.request;
        // A hook without `-i` does not take over a link to which the user gave a name of their own.
        let fits_name = |record: &&AttachmentRecord| match &request.ifname {
            Some(name) => *name == record.owner.ifname,
            None => !has_custom_ifname(record),
        };
        // A link that blocks the request may be taken over if it is outdated, or has no owner.
        let blocking = records.iter().filter(|record| {
            hook_attach_request.conflicts_with_existing_attachment(record)
                && (self.is_attachment_outdated(position, record)
                    || self.may_adopt_attachment(record))
        });
        // Do not take over a link with an `auto` address. The hook that created it may still run
        // later, and might not get the same address again.
        let outdated_on_segment = records.iter().filter(|record| {
            !record.auto
                && hook_attach_request.shares_segment(record)
                && self.is_attachment_outdated(position, record)
        });

        let blocking_on_segment =
            blocking.clone().filter(|record| hook_attach_request.shares_segment(record));

        fitting_record
            .into_iter()
            .chain(blocking_on_segment)
            .chain(blocking)
            .chain(outdated_on_segment)
            .chain(records.iter().filter(|record| self.is_link_of_expired_hook(record)))
            .find(fits_name)
    }

    /// Frees the addresses, names and ports that the request needs from outdated attachments, so
    /// that two services can swap addresses or ports.
    fn free_resources_of_outdated_attachments(
        &mut self,
        position: usize,
        hook_attach_request: &HookAttachRequest,
        reused: Option<&AttachmentRecord>,
    ) -> Result<()> {
        for record in self.list_attachments()? {
            if reused.is_some_and(|reused| reused.owner == record.owner)
                || !self.is_attachment_outdated(position, &record)
            {
                continue;
            }

            // If an outdated link merely publishes a port that the request needs, the link stays
            // and loses that port.
            let kept_ports = hook_attach_request.list_nonconflicting_ports(&record);
            if hook_attach_request.conflicts_with_existing_attachment(&record) {
                self.detach_conflicting_link(position, &record)?;
            } else if kept_ports != record.publish {
                publish::replace_published_ports(&self.ctx, &record, kept_ports)?;
                self.touched.push(record.owner);
            }
        }
        Ok(())
    }

    /// Detaches an outdated link that conflicts with the hook at `position`. The link is restored
    /// if that hook fails.
    pub fn detach_conflicting_link(
        &mut self,
        position: usize,
        record: &AttachmentRecord,
    ) -> Result<()> {
        self.reject_losing_guard(record)?;
        detach_if_recorded(&self.ctx, &record.owner)?;
        self.expire_overwritten_hooks(position, &record.owner, &[]);
        self.touched.push(record.owner.clone());
        Ok(())
    }

    /// Expires the superseded hooks of an interface, except the hooks in `kept`, so that they are
    /// not applied to further containers.
    fn expire_overwritten_hooks(
        &mut self,
        position: usize,
        owner: &AttachmentId,
        kept: &[AttachHook],
    ) {
        let current_run = self.record.hooks[position].run.clone();
        for hook in &mut self.record.hooks {
            let is_replaced = hook.as_attach().is_some_and(|other| !kept.contains(other))
                && (hook.expired
                    || does_sidecar_run_override_earlier(
                        &current_run,
                        &hook.run,
                        &self.containers,
                    ));
            if is_replaced && hook.has_link(owner) {
                hook.links.retain(|link| !link.matches_attachment(owner));
                hook.expired = true;
            }
        }
    }
}

pub(super) fn parse_hook_args(hook: &AttachHook) -> Result<AttachLinkArgs> {
    let command = clap::Command::new("attach").no_binary_name(true).disable_help_flag(true);
    let matches = AttachLinkArgs::augment_args(command).try_get_matches_from(&hook.args);
    matches
        .and_then(|matches| AttachLinkArgs::from_arg_matches(&matches))
        .map_err(|error| Error::usage(format_clap_error(&error)))
}

pub(super) fn detach_if_recorded(ctx: &Context, owner: &AttachmentId) -> Result<()> {
    if ctx.registry()?.attachment(owner)?.is_none() {
        return Ok(());
    }
    let selector = InterfaceSelector::Named(owner.ifname.clone());
    detach::detach_interfaces(ctx, &owner.target, &selector).map(drop)
}

/// Returns whether the user chose the interface's name with `-i`, and the name is not of the
/// default form `ethN` or `npN`.
fn has_custom_ifname(record: &AttachmentRecord) -> bool {
    let stem = record.owner.ifname.as_str().trim_end_matches(|c: char| c.is_ascii_digit());
    record.named == Some(true) && !matches!(stem, "eth" | "np") && !record.is_host_target()
}

/// Copies the access lists and port security from another hook of the same link, so that the link
/// is never unprotected between the two hooks.
fn copy_security_options(request: &mut AttachRequest, other_options: AttachLinkOptions) {
    request.inbound = other_options.inbound.or(request.inbound.take());
    request.outbound = other_options.outbound.or(request.outbound.take());
    if other_options.port_security && !request.no_port_security {
        request.port_security = true;
    }
}

/// Restores on a recreated container the links of its predecessor, with their addresses. Returns
/// the container's attachments.
fn restore_links_of_recreated_container(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    // A record that names another container ID was made for the predecessor. Links of the engine's
    // own networks are left out.
    let is_from_predecessor = |record: &AttachmentRecord| {
        record.container != resolved_target.container && record.engine_network.is_none()
    };
    let is_fatal = |kind| matches!(kind, ErrorKind::Interrupted(_) | ErrorKind::Unreachable);

    for record in registry
        .attachments_of_target(&resolved_target.target)?
        .into_iter()
        .filter(is_from_predecessor)
    {
        let id = ObjectId {
            kind: netpipe_reconcile::ObjectKind::Attachment,
            key: keys::attachment_key(&record.owner),
        };
        match repairs::reconcile_object_with_record(ctx, &id) {
            Err(error) if is_fatal(error.kind()) => return Err(error),
            // Continue anyway: the hook may correct the setting that cannot be restored, and its
            // `attach` drops the old record.
            Err(error) => tracing::debug!(%error, "the predecessor's link cannot be restored"),
            Ok(_) => {}
        }
    }

    let mut records = registry.attachments_of_target(&resolved_target.target)?;
    records.retain(|record| !is_from_predecessor(record));
    Ok(records)
}
