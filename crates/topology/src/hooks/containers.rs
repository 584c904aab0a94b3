//! Applies a hook to the containers of its service.

use super::attach_hook::parse_hook_args;
use super::conflicts::describe_single_container_option;
use super::project::LockedProjectHooks;
use netpipe_attach::{attach, shape};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::compose::ProjectContainer;
use netpipe_registry::compose_hooks::{HookCommand, HookTarget, HookedInterface, ShapeHook};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Target};

/// The result of a hook for one container.
pub enum AttachOrShapeOutcome {
    Attached(Box<attach::AttachOutcome>),
    Shaped(Box<shape::ShapingOutcome>),
}

#[derive(Default)]
pub(super) struct HookTargets {
    pub served: Vec<Target>,
    /// One error for each running container that the hook cannot serve.
    pub unserved: Vec<Error>,
}

/// The container that gets a hook which serves only one: the present holder, or else the first replica.
fn choose_replica_for_exclusive_hook<'c>(
    members: &[&'c ProjectContainer],
    holders: &[Target],
) -> Option<&'c ProjectContainer> {
    let candidates = members
        .iter()
        .copied()
        .filter(|it| it.is_running || !it.is_one_off);
    candidates.min_by_key(|it| {
        (
            it.is_one_off,
            !holders.contains(&Target::Container(it.name.clone())),
        )
    })
}

impl LockedProjectHooks {
    /// Finds a hook's targets, running or not.
    pub fn select_targets_and_trim_links(&mut self, position: usize) -> Result<HookTargets> {
        let hook = &self.record.hooks[position];
        let mut targets = HookTargets::default();
        let service = match hook.target() {
            Some(HookTarget::Service(service)) => service,
            Some(HookTarget::Single(target)) => {
                targets.served.push(target.clone());
                return Ok(targets);
            }
            None => return Ok(targets),
        };

        let mut members =
            Vec::from_iter(self.containers.iter().filter(|it| it.service == *service));
        members.dedup_by_key(|it| it.name.clone());
        let (exclusive, holders) = self.find_exclusive_resource(position)?.unzip();
        let holders = holders.unwrap_or_default();
        let Some((part, holder)) =
            exclusive.zip(choose_replica_for_exclusive_hook(&members, &holders))
        else {
            targets
                .served
                .extend(members.iter().map(|it| Target::Container(it.name.clone())));
            return Ok(targets);
        };

        for other in members
            .iter()
            .filter(|it| it.is_running && it.name != holder.name)
        {
            let why = format!(
                "`{}` is not attached, because `{}` has {part} of service `{service}`",
                other.name, holder.name
            );
            targets.unserved.push(
                Error::conflict(why)
                    .with_hint("for replicas, write `auto` or `net:NAME` in the hook"),
            );
        }
        targets.served.push(Target::Container(holder.name.clone()));
        self.record.hooks[position]
            .links
            .retain(|link| targets.served.contains(&link.target));
        Ok(targets)
    }

    /// The part of a hook that only one container can have, and the containers that have it. A hook that adds to an
    /// earlier hook's link shares that limit, or it would give the other replicas a link without the first one's guards.
    fn find_exclusive_resource(&self, position: usize) -> Result<Option<(String, Vec<Target>)>> {
        let own = &self.record.hooks[position];
        let Some(own_args) = own.as_attach().map(parse_hook_args).transpose()? else {
            return Ok(None);
        };

        for (index, hook) in self.record.hooks.iter().enumerate() {
            // An edited hook is recorded behind the hooks that its run has yet to repeat.
            let comes_first = hook.run.number > own.run.number
                || hook.run.number == own.run.number && index <= position;
            let is_sibling = comes_first && !hook.expired && hook.target() == own.target();
            if let Some(args) = hook
                .as_attach()
                .filter(|_| is_sibling)
                .map(parse_hook_args)
                .transpose()?
                && args.link == own_args.link
                && args.options.vlan == own_args.options.vlan
                && let Some(part) = describe_single_container_option(&args)
            {
                return Ok(Some((
                    part,
                    hook.links.iter().map(|link| link.target.clone()).collect(),
                )));
            }
        }
        Ok(None)
    }

    /// Whether a hook is yet to be applied to a target. After that, repairs restore the link at each start, and a
    /// change by a command stays until the hook runs again.
    pub fn is_hook_pending_for(&self, position: usize, target: &Target) -> bool {
        let mut links = self.record.hooks[position].links.iter();
        links.any(|link| link.target == *target && link.stale)
            || self.is_container_new_to_hook(position, target)
    }

    /// Whether the target is a container of the project that has never had the hook.
    pub fn is_container_new_to_hook(&self, position: usize, target: &Target) -> bool {
        let mut links = self.record.hooks[position].links.iter();
        self.find_container(target).is_some_and(|container| {
            links.all(|link| {
                link.target != *target || link.container.as_ref() != Some(&container.id)
            })
        })
    }

    /// Returns none for a container of the project that is not running. `docker compose restart` may stop the
    /// container while the hook runs.
    pub fn apply_hook(
        &mut self,
        position: usize,
        target: &Target,
    ) -> Result<Option<AttachOrShapeOutcome>> {
        let Some(id) = self.find_container(target).map(|it| it.id.clone()) else {
            return self.apply_hook_to_running_target(position, target);
        };

        let mut process = self.find_container_pid(&id)?;
        while process.is_some() {
            let result = self.apply_hook_to_running_target(position, target);
            if result.is_ok() {
                return result;
            }
            let earlier = std::mem::replace(&mut process, self.find_container_pid(&id)?);
            if process == earlier {
                return result;
            }
        }
        Ok(None)
    }

    /// The engine learns of a process's end a moment after the kernel.
    fn find_container_pid(&self, id: &str) -> Result<Option<u32>> {
        let pid = match self
            .ctx
            .connect_engine()?
            .find_container(id, &self.ctx.interrupt)
        {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            found => found?.pid,
        };
        let has_ended = |pid: &u32| {
            std::fs::metadata(format!("/proc/{pid}/ns/net"))
                .is_err_and(|it| it.kind() == std::io::ErrorKind::NotFound)
        };
        Ok(pid.filter(|pid| !has_ended(pid)))
    }

    fn apply_hook_to_running_target(
        &mut self,
        position: usize,
        target: &Target,
    ) -> Result<Option<AttachOrShapeOutcome>> {
        let mut place = self.ctx.resolve_target(target, None)?;
        let (ifname, effect) = match self.record.hooks[position].request.clone() {
            HookCommand::Attach(hook) => {
                let outcome = self.attach_target(position, &hook, &place)?;
                (
                    outcome.record.owner.ifname.clone(),
                    AttachOrShapeOutcome::Attached(Box::new(outcome)),
                )
            }
            HookCommand::Shape(hook) => {
                let Some(ifname) = self.select_shaped_interface(position, &hook, &place.target)?
                else {
                    return Ok(None);
                };
                let outcome =
                    shape::set_or_clear_shaping(&self.ctx, &place.target, &ifname, hook.shape)?;
                (ifname, AttachOrShapeOutcome::Shaped(Box::new(outcome)))
            }
            HookCommand::Host { .. } => return Ok(None),
        };

        let links = &mut self.record.hooks[position].links;
        links.retain(|link| link.target != place.target);
        links.push(HookedInterface {
            target: place.target.clone(),
            ifname,
            container: place.container.take(),
            stale: false,
        });
        Ok(Some(effect))
    }

    /// An outdated link does not count as a second interface. None for a replica that a static address has left out.
    fn select_shaped_interface(
        &self,
        position: usize,
        hook: &ShapeHook,
        target: &Target,
    ) -> Result<Option<IfName>> {
        let is_declared = |record: &AttachmentRecord| {
            !self.owns_attachment(record)
                || self
                    .list_other_current_hooks(position)
                    .any(|it| it.find_requested_link(&record.owner).is_some())
        };
        let mut interfaces = self.ctx.list_target_interfaces(target)?;
        interfaces.retain(|record| is_declared(record) || record.peer.is_some());

        let has_attach_hook = self.list_other_current_hooks(position).any(
            |it| matches!(&it.request, HookCommand::Attach(attach) if attach.target == hook.target),
        );
        match (&hook.ifname, interfaces.as_slice()) {
            (_, []) if has_attach_hook => Ok(None),
            (Some(name), [first, ..]) if interfaces.iter().all(|it| it.owner.ifname != *name) => {
                Err(Error::not_found(format!(
                    "`{target}` has the interface `{}`, but no hook requests `{name}`",
                    first.owner.ifname
                ))
                .with_hint(format!("add `-i {name}` to its `attach` hook")))
            }
            (Some(name), _) => Ok(Some(name.clone())),
            (None, [only]) => Ok(Some(only.owner.ifname.clone())),
            (None, _) => shape::require_only_ifname_of_target(&self.ctx, target).map(Some),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ProjectContainer, Target, choose_replica_for_exclusive_hook};

    /// A name with `run` is a one-off job's, and one with `off` a stopped container's.
    fn chosen_owner_name(names: &[&str], holder: &str) -> Option<String> {
        let containers = Vec::from_iter(names.iter().map(|name| ProjectContainer {
            id: String::new(),
            name: (*name).into(),
            service: "web".parse().unwrap(),
            is_running: !name.contains("off"),
            is_one_off: name.contains("run"),
        }));
        choose_replica_for_exclusive_hook(
            &Vec::from_iter(&containers),
            &[Target::Container(holder.into())],
        )
        .map(|it| it.name.clone())
    }

    #[test]
    fn a_static_address_stays_with_its_container() {
        assert_eq!(chosen_owner_name(&["1", "2"], "2").unwrap(), "2");
        assert_eq!(
            chosen_owner_name(&["1-off", "2"], "1-off").unwrap(),
            "1-off"
        );
        assert_eq!(chosen_owner_name(&["1", "2"], "removed").unwrap(), "1");
    }

    #[test]
    fn a_job_gets_a_static_address_only_while_it_is_alone() {
        assert_eq!(
            chosen_owner_name(&["1-off", "run"], "run").unwrap(),
            "1-off"
        );
        assert_eq!(
            chosen_owner_name(&["run-off", "run"], "run-off").unwrap(),
            "run"
        );
    }
}
