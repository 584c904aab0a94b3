//! Applies an `attach` hook to one running target, in place of the outdated links that conflict with it.

use clap::{Args as _, FromArgMatches as _};

use super::conflicts::PlacedRequest;
use super::project::{HookedProject, group_by_service};
use super::runs::supersedes;
use crate::apply::{ExactObject, repairs};
use netpipe_attach::attach::compare::counterpart;
use netpipe_attach::attach::neighbour_mtu::NeighbourResize;
use netpipe_attach::attach::{self, Change, Outcome};
use netpipe_attach::detach::{self, Which};
use netpipe_attach::{amend, publish};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_reconcile::Id;
use netpipe_registry::hooks::{AttachHook, HookLink};
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_resolve::Place;
use netpipe_spec::options::mistake;
use netpipe_spec::{AttachArgs, Attachment, LinkConfig, Target};

/// How a request reaches its target.
enum AttachMode<'r> {
    /// As the command does: it creates a link, or adds to this one.
    AsTyped(Option<&'r AttachmentRecord>),
    /// As `--exact` does.
    Overwrite(&'r AttachmentRecord),
}

pub(super) fn parse_words(hook: &AttachHook) -> Result<AttachArgs> {
    let grammar = clap::Command::new("attach")
        .no_binary_name(true)
        .disable_help_flag(true);
    let matches = AttachArgs::augment_args(grammar).try_get_matches_from(&hook.words);
    matches
        .and_then(|found| AttachArgs::from_arg_matches(&found))
        .map_err(|error| Error::usage(mistake(&error)))
}

/// Neighbours that have inherited the link's MTU lose it too.
pub(super) fn detach_link(ctx: &Context, owner: &Owner) -> Result<()> {
    let Some(record) = ctx.registry()?.attachment(owner)? else {
        return Ok(());
    };
    let remove =
        || detach::detach(ctx, &owner.target, &Which::Named(owner.ifname.clone())).map(drop);
    match NeighbourResize::plan_removal(ctx, &record)? {
        Some(resize) => resize.run_before(ctx, remove),
        None => remove(),
    }
}

/// Whether `-i` has chosen the name of the interface.
fn has_custom_name(record: &AttachmentRecord) -> bool {
    let stem = record
        .owner
        .ifname
        .as_str()
        .trim_end_matches(|it: char| it.is_ascii_digit());
    record.named == Some(true) && !matches!(stem, "eth" | "np") && !record.is_host()
}

/// Copies the access lists and port security of another hook of the same link, so that the link is never open between
/// the two.
fn keep_guards(request: &mut Attachment, other: LinkConfig) {
    request.inbound = other.inbound.or(request.inbound.take());
    request.outbound = other.outbound.or(request.outbound.take());
    request.port_security |= other.port_security && !request.no_port_security;
}

impl HookedProject {
    pub fn build_request(&self, hook: &AttachHook, target: &Target) -> Result<Attachment> {
        let mut args = attach::resolve_network_name(&self.ctx, parse_words(hook)?)?;
        // As on Docker's networks, a one-off job takes no traffic from its service.
        if self.find_container(target).is_some_and(|it| it.is_one_off) {
            args.options.publish.clear();
            args.options.aliases.clear();
            args.options.services.clear();
        }

        let mut request = attach::request(&self.ctx, target.clone(), args)?;
        request.no_service = hook.no_service;
        if let Some(peer) = &mut request.peer {
            peer.target = self
                .ctx
                .with_services(group_by_service(&self.containers))
                .resolve_service(&peer.target)?;
        }
        Ok(request)
    }

    pub fn attach_target(
        &mut self,
        position: usize,
        hook: &AttachHook,
        place: &Place,
    ) -> Result<Outcome> {
        let ctx = &self.ctx.clone();
        let request = self.build_request(hook, &place.target)?;
        let placed = PlacedRequest::new(request, &ctx.registry()?.readable_networks()?);
        let records = inherit_links(ctx, place)?;

        let mode = self.choose_mode(position, &placed, &records);
        let reused = match mode {
            AttachMode::AsTyped(record) => record,
            AttachMode::Overwrite(record) => Some(record),
        };
        self.clear_way(position, &placed, reused)?;

        let mut request = placed.request.clone();
        let mut outcome = match mode {
            AttachMode::AsTyped(_) if !hook.exact => attach::attach(ctx, &request, None)?,
            AttachMode::AsTyped(_) => attach_exactly(ctx, request)?,
            AttachMode::Overwrite(record) => {
                request.ifname = Some(record.owner.ifname.clone());
                let additions = self.list_additions(position, &placed, record);
                for addition in &additions {
                    keep_guards(&mut request, parse_words(addition)?.options);
                }
                let outcome = attach_exactly(ctx, request)?;
                self.expire_overwritten(position, &record.owner, &additions);
                outcome
            }
        };

        if !matches!(outcome.change, Change::Unchanged | Change::Repaired) {
            self.touched.push(outcome.record.owner.clone());
        }
        if outcome.change == Change::Attached {
            self.created.push(outcome.record.owner.clone());
        }
        if self.may_adopt(&outcome.record) {
            outcome.record.topology = Some(self.record.topology.clone());
            amend::record_only(ctx, &outcome.record.owner, |record| {
                record.topology.clone_from(&outcome.record.topology);
            })?;
        }
        Ok(outcome)
    }

    /// The other hooks that add to a link which stays in its network. The link's first hook has created it, and is the
    /// one that an edit replaces.
    fn list_additions(
        &self,
        position: usize,
        placed: &PlacedRequest,
        record: &AttachmentRecord,
    ) -> Vec<AttachHook> {
        let own = &self.record.hooks[position];
        let has_predecessor = own.find_claim(&record.owner).is_none();
        // The predecessor has expired once the first replica is done.
        let others = self.record.hooks.iter().filter(|hook| {
            *hook != own
                && hook.as_attach().is_some()
                && hook.links.iter().any(|link| link.is_at(&record.owner))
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
    pub fn reserve_link(&mut self, position: usize, target: &Target) -> Result<()> {
        let hook = &self.record.hooks[position];
        let has_link = hook.links.iter().any(|link| link.target == *target);
        let Some(attach) = hook.as_attach().filter(|_| !has_link) else {
            return Ok(());
        };

        let registry = self.ctx.registry()?;
        let placed = PlacedRequest::new(
            self.build_request(attach, target)?,
            &registry.readable_networks()?,
        );
        let records = registry.of_target(target)?;
        if let AttachMode::Overwrite(record) = self.choose_mode(position, &placed, &records)
            && placed.shares_segment(record)
            && placed.request.wants_auto()
            && placed.request.lists() == record.lists()
            && (record.has_port_security() || !placed.request.port_security)
        {
            self.record.hooks[position].links.push(HookLink {
                target: target.clone(),
                ifname: record.owner.ifname.clone(),
                container: None,
                stale: true,
            });
        }
        Ok(())
    }

    /// The hooks of earlier releases did not mark their links.
    fn may_adopt(&self, record: &AttachmentRecord) -> bool {
        let has_owner = record.topology.is_some()
            || record.engine_network.is_some()
            || record.at_start.is_some();
        !has_owner && self.find_container(&record.owner.target).is_some()
    }

    /// Whether only an outdated hook, or none, requests an attachment of the project.
    pub fn is_outdated(&self, position: usize, record: &AttachmentRecord) -> bool {
        let mut valid = self
            .list_valid_others(position)
            .chain([&self.record.hooks[position]]);
        self.owns(record) && valid.all(|hook| hook.find_claim(&record.owner).is_none())
    }

    fn choose_mode<'r>(
        &self,
        position: usize,
        placed: &PlacedRequest,
        records: &'r [AttachmentRecord],
    ) -> AttachMode<'r> {
        let request = &placed.request;
        let matching =
            counterpart(request, records).filter(|(_, found)| found.conflicts.is_empty());
        let matching = matching.map(|(record, _)| record);
        let hook = &self.record.hooks[position];

        // A repeated hook only adds, because later hooks may have given its link access lists or more addresses.
        let mut owned = records.iter().filter(|record| self.owns(record));
        if let Some((record, claim)) =
            owned.find_map(|record| Some((record, hook.find_claim(&record.owner)?)))
        {
            let mut other_claims = self
                .list_valid_others(position)
                .filter_map(|it| it.find_claim(&record.owner));
            let is_intact = !claim.stale && matching == Some(record);
            if is_intact || other_claims.any(|claim| !claim.stale) {
                return AttachMode::AsTyped(Some(record));
            }
            return AttachMode::Overwrite(record);
        }

        if matching.is_some_and(|record| !self.is_outdated(position, record)) {
            return AttachMode::AsTyped(matching);
        }
        let fits_name = |record: &&AttachmentRecord| match &request.ifname {
            Some(name) => *name == record.owner.ifname,
            None => !has_custom_name(record),
        };
        let blocking = records.iter().filter(|record| {
            placed.is_blocked_by(record)
                && (self.is_outdated(position, record) || self.may_adopt(record))
        });
        // If its hook is still to come, a link gets a static address back, but not always an automatic one.
        let on_segment = records.iter().filter(|record| {
            !record.auto && placed.shares_segment(record) && self.is_outdated(position, record)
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
    fn clear_way(
        &mut self,
        position: usize,
        placed: &PlacedRequest,
        reused: Option<&AttachmentRecord>,
    ) -> Result<()> {
        for record in self.list_attachments()? {
            if reused.is_some_and(|it| it.owner == record.owner)
                || !self.is_outdated(position, &record)
            {
                continue;
            }

            let kept_ports = placed.list_kept_ports(&record);
            if placed.is_blocked_by(&record) {
                self.displace_link(position, record.owner)?;
            } else if kept_ports != record.publish {
                publish::set(&self.ctx, &record, kept_ports)?;
                self.touched.push(record.owner);
            }
        }
        Ok(())
    }

    /// Removes an outdated link that is in the way of the hook at `position`. It returns if that hook fails.
    pub fn displace_link(&mut self, position: usize, owner: Owner) -> Result<()> {
        detach_link(&self.ctx, &owner)?;
        self.expire_overwritten(position, &owner, &[]);
        self.touched.push(owner);
        Ok(())
    }

    /// Keeps the outdated hooks of an interface from being applied to further containers.
    fn expire_overwritten(&mut self, position: usize, owner: &Owner, kept: &[AttachHook]) {
        let run = self.record.hooks[position].run.clone();
        for hook in &mut self.record.hooks {
            let is_kept = hook.as_attach().is_some_and(|it| kept.contains(it));
            if !is_kept
                && hook.find_claim(owner).is_some()
                && supersedes(&run, &hook.run, &self.containers)
            {
                hook.links.retain(|link| !link.is_at(owner));
                hook.expired = true;
            }
        }
    }
}

/// Gives a recreated container the links of its predecessor, with their addresses. Returns its attachments.
fn inherit_links(ctx: &Context, place: &Place) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let is_inherited = |record: &AttachmentRecord| {
        record.container != place.container && record.engine_network.is_none()
    };

    for record in registry
        .of_target(&place.target)?
        .into_iter()
        .filter(is_inherited)
    {
        let id = Id {
            kind: netpipe_reconcile::Kind::Attachment,
            key: keys::attachment(&record.owner),
        };
        match repairs::repair(ctx, &id) {
            Err(error) if matches!(error.kind(), Kind::Interrupted(_) | Kind::Unreachable) => {
                return Err(error);
            }
            // The hook may correct the setting that cannot be restored. Its `attach` drops the old record.
            Err(error) => tracing::debug!(%error, "the predecessor's link cannot be restored"),
            Ok(_) => {}
        }
    }

    let mut records = registry.of_target(&place.target)?;
    records.retain(|record| !is_inherited(record));
    Ok(records)
}

fn attach_exactly(ctx: &Context, request: Attachment) -> Result<Outcome> {
    let result = ExactObject::for_attachment(ctx, request, None)?.apply(ctx)?;
    result.attachment.ok_or_else(|| {
        Error::conflict("another command has attached the container meanwhile").hint("try again")
    })
}
