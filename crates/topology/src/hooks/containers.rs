//! Applies a Compose hook to the containers of the service that it names.
//!
//! A *hook* is a netpipe command that Compose runs in a helper container of the project, the
//! *sidecar*. Each of a service's containers, its *replicas*, gets a link. A hook with a setting
//! such as a static address stays with the replica that has it already, and each other running
//! replica is reported as an error.
//!
//! `position` is the hook's index in the project's record. Each start of the sidecar runs the hooks
//! again, and these *runs* are numbered. A hook's link is *stale* if the hook must be applied to it
//! again.

use super::attach_hook::parse_hook_args;
use super::conflicts::describe_single_container_option;
use super::project::LockedProjectHooks;
use netpipe_attach::{attach, shape};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_containers::compose::ProjectContainer;
use netpipe_registry::compose_hooks::{HookCommand, HookTarget, HookedInterface, ShapeHook};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Target};

pub enum ComposeHookOutcome {
    Attached(Box<attach::AttachOutcome>),
    Shaped(Box<shape::ShapingOutcome>),
}

#[derive(Default)]
pub(super) struct HookTargets {
    pub selected: Vec<Target>,
    /// One error for each running container that cannot get the hook.
    pub rejections: Vec<Error>,
}

impl HookTargets {
    fn from_all_replicas(replicas: &[&ProjectContainer]) -> Self {
        Self {
            selected: replicas.iter().map(|container| container_target(container)).collect(),
            rejections: Vec::new(),
        }
    }
}

/// A setting that only one container can have, such as a static address.
struct ExclusiveResource {
    /// The setting, worded for messages.
    description: String,
    /// The containers that have the setting now.
    holders: Vec<Target>,
}

fn container_target(container: &ProjectContainer) -> Target {
    Target::Container(container.name.clone())
}

/// Chooses the container for a hook that only one container can have: the one among `holders`,
/// which has the setting now, or else the first replica.
///
/// A one-off container is chosen only if it is running and the service has no regular container.
fn choose_replica_for_exclusive_hook<'c>(
    replicas: &[&'c ProjectContainer],
    holders: &[Target],
) -> Option<&'c ProjectContainer> {
    let mut candidates = replicas.to_vec();
    if replicas.iter().all(|container| container.is_one_off) {
        candidates.retain(|container| container.is_running);
    } else {
        candidates.retain(|container| !container.is_one_off);
    }

    let holder = candidates.iter().find(|container| holders.contains(&container_target(container)));
    holder.or(candidates.first()).copied()
}

impl LockedProjectHooks {
    /// Selects a hook's targets, running or not. For a hook that only one container can have, also
    /// drops its recorded links to other containers.
    pub fn select_targets_and_trim_links(&mut self, position: usize) -> Result<HookTargets> {
        let hook = &self.record.hooks[position];
        let mut targets = HookTargets::default();
        // A hook names a Compose service, a single target, or no target at all, like `network add`.
        let service = match hook.target() {
            Some(HookTarget::Service(service)) => service,
            Some(HookTarget::Single(target)) => {
                targets.selected.push(target.clone());
                return Ok(targets);
            }
            None => return Ok(targets),
        };

        let mut replicas = Vec::from_iter(
            self.containers.iter().filter(|container| container.service == *service),
        );
        replicas.dedup_by_key(|container| container.name.clone());

        let Some(exclusive) = self.find_single_container_hook_setting(position)? else {
            return Ok(HookTargets::from_all_replicas(&replicas));
        };
        // No replica can be chosen if the service has none, or only stopped one-off containers.
        let Some(chosen_replica) = choose_replica_for_exclusive_hook(&replicas, &exclusive.holders)
        else {
            return Ok(HookTargets::from_all_replicas(&replicas));
        };
        let setting = exclusive.description;

        for other_replica in replicas
            .iter()
            .filter(|container| container.is_running && container.name != chosen_replica.name)
        {
            let message = format!(
                "`{}` is not attached, because `{}` has {setting} of service `{service}`",
                other_replica.name, chosen_replica.name
            );
            targets.rejections.push(
                Error::conflict(message)
                    .with_hint("for replicas, write `auto` or `net:NAME` in the hook"),
            );
        }

        targets.selected.push(container_target(chosen_replica));
        self.record.hooks[position].links.retain(|link| targets.selected.contains(&link.target));
        Ok(targets)
    }

    /// Returns the hook's setting that only one container can have, if any.
    ///
    /// The setting may come from an earlier hook for the same link. Both hooks must then go to the
    /// same container, or the other replicas would get a link without the first hook's access lists
    /// and port security.
    fn find_single_container_hook_setting(
        &self,
        position: usize,
    ) -> Result<Option<ExclusiveResource>> {
        let current_hook = &self.record.hooks[position];
        let Some(current_args) = current_hook.as_attach().map(parse_hook_args).transpose()? else {
            return Ok(None);
        };

        // Look through the current hook and the earlier ones for the same target. The first that is
        // for the same link and has such a setting decides.
        for (index, sibling) in self.record.hooks.iter().enumerate() {
            if !self.is_same_or_earlier_hook_for_target(index, position) {
                continue;
            }
            let Some(attach_hook) = sibling.as_attach() else {
                continue;
            };

            let args = parse_hook_args(attach_hook)?;
            let is_same_link =
                args.link == current_args.link && args.options.vlan == current_args.options.vlan;
            if is_same_link && let Some(description) = describe_single_container_option(&args) {
                let holders = sibling.links.iter().map(|link| link.target.clone()).collect();
                return Ok(Some(ExclusiveResource { description, holders }));
            }
        }
        Ok(None)
    }

    /// Returns whether the hook at `index` is unexpired, and is either the hook at `position` or an
    /// earlier hook for the same target.
    fn is_same_or_earlier_hook_for_target(&self, index: usize, position: usize) -> bool {
        let hook = &self.record.hooks[index];
        let current_hook = &self.record.hooks[position];

        // If a newer run has already repeated `hook` but not the current hook, then `hook` comes first in
        // the Compose file. That holds even if it is further down the list, where an edited hook is put.
        let is_in_newer_run = hook.run.number > current_hook.run.number;
        let is_earlier_in_run = hook.run.number == current_hook.run.number && index <= position;
        (is_in_newer_run || is_earlier_in_run)
            && !hook.expired
            && hook.target() == current_hook.target()
    }

    /// Returns whether a hook has yet to be applied to a target: its link there is stale, or the
    /// container is new.
    ///
    /// Once the hook has been applied, repairs restore the link at each start, and a change made by
    /// a command stays until the hook runs again.
    pub fn is_hook_pending_for(&self, position: usize, target: &Target) -> bool {
        let mut links = self.record.hooks[position].links.iter();
        links.any(|link| link.target == *target && link.stale)
            || self.is_container_new_to_hook(position, target)
    }

    /// Returns whether the target is a container of the project that has never had the hook
    /// applied.
    pub fn is_container_new_to_hook(&self, position: usize, target: &Target) -> bool {
        let mut links = self.record.hooks[position].links.iter();
        // A link counts only if it was made for this very container ID. A container that was
        // recreated under the same name is new.
        self.find_container(target).is_some_and(|container| {
            links.all(|link| {
                link.target != *target || link.container.as_ref() != Some(&container.id)
            })
        })
    }

    /// Lets the running containers among `targets` that are new to the hook share one probe.
    pub fn set_up_shared_address_probes(
        &self,
        position: usize,
        targets: &[Target],
    ) -> attach::SharedAddressProbeGuard {
        let mut requests = Vec::new();
        if let Some(hook) = self.record.hooks[position].as_attach() {
            for target in targets {
                let container = self.find_container(target);
                if container.is_some_and(|container| container.is_running)
                    && self.is_container_new_to_hook(position, target)
                {
                    requests.extend(self.build_request(hook, target));
                }
            }
        }
        attach::SharedAddressProbeGuard::expect(&self.ctx, &requests)
    }

    /// Applies a hook to one target. Returns `None` if there is nothing to apply it to, as for a
    /// container of the project that is not running.
    ///
    /// Retries if the container's process has changed, because `docker compose restart` may stop
    /// the container while the hook runs.
    pub fn apply_hook(
        &mut self,
        position: usize,
        target: &Target,
    ) -> Result<Option<ComposeHookOutcome>> {
        // A target outside the project is not watched for restarts, and gets a single attempt.
        let Some(container_id) = self.find_container(target).map(|container| container.id.clone())
        else {
            return self.apply_hook_to_running_target(position, target);
        };

        let mut pid = self.find_container_pid(&container_id)?;
        while pid.is_some() {
            let result = self.apply_hook_to_running_target(position, target);
            if result.is_ok() {
                return result;
            }

            // If the container still has the same process, a restart did not cause the failure.
            let current_pid = self.find_container_pid(&container_id)?;
            if current_pid == pid {
                return result;
            }
            pid = current_pid;
        }
        Ok(None)
    }

    /// Returns the PID of a running container. Checks /proc too, because the engine learns of a
    /// process's exit a moment after the kernel.
    fn find_container_pid(&self, container_id: &str) -> Result<Option<u32>> {
        let pid = match self.ctx.connect_engine()?.find_container(container_id, &self.ctx.interrupt)
        {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            container => container?.pid,
        };

        let has_ended = |pid: &u32| {
            std::fs::metadata(format!("/proc/{pid}/ns/net"))
                .is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
        };
        Ok(pid.filter(|pid| !has_ended(pid)))
    }

    /// Runs an `attach` or `shape` hook on the target, and records the resulting link in the hook.
    ///
    /// Returns `None` for a hook that concerns the host, and for a `shape` hook without a link to
    /// shape.
    fn apply_hook_to_running_target(
        &mut self,
        position: usize,
        target: &Target,
    ) -> Result<Option<ComposeHookOutcome>> {
        let mut resolved_target = self.ctx.resolve_target(target, None)?;
        let (ifname, effect) = match self.record.hooks[position].request.clone() {
            HookCommand::Attach(hook) => {
                let outcome = self.attach_target(position, &hook, &resolved_target)?;
                (
                    outcome.record.owner.ifname.clone(),
                    ComposeHookOutcome::Attached(Box::new(outcome)),
                )
            }
            HookCommand::Shape(hook) => {
                let Some(ifname) =
                    self.select_shaped_interface(position, &hook, &resolved_target.target)?
                else {
                    return Ok(None);
                };
                let outcome = shape::set_or_clear_shaping(
                    &self.ctx,
                    &resolved_target.target,
                    &ifname,
                    hook.shape,
                )?;
                (ifname, ComposeHookOutcome::Shaped(Box::new(outcome)))
            }
            HookCommand::Host { .. } => return Ok(None),
        };

        let links = &mut self.record.hooks[position].links;
        links.retain(|link| link.target != resolved_target.target);
        links.push(HookedInterface {
            target: resolved_target.target.clone(),
            ifname,
            container: resolved_target.container.take(),
            stale: false,
        });
        Ok(Some(effect))
    }

    /// Selects the interface that a `shape` hook applies to, ignoring the project's links that no
    /// hook requests any more. Returns `None` if an `attach` hook names the target but gave it no
    /// link, as when another replica got the static address.
    fn select_shaped_interface(
        &self,
        position: usize,
        hook: &ShapeHook,
        target: &Target,
    ) -> Result<Option<IfName>> {
        // Consider the links that are not the project's or that a current hook requests, and the
        // veth pairs to other targets (`peer`).
        let is_declared = |record: &AttachmentRecord| {
            !self.owns_attachment(record)
                || self.list_other_current_hooks(position).any(|other_hook| {
                    other_hook.find_interface_requested_by_hook(&record.owner).is_some()
                })
        };
        let mut interfaces = self.ctx.list_target_interfaces(target)?;
        interfaces.retain(|record| is_declared(record) || record.peer.is_some());

        let has_attach_hook = self
            .list_other_current_hooks(position)
            .filter_map(|other_hook| other_hook.as_attach())
            .any(|attach| attach.target == hook.target);
        if interfaces.is_empty() && has_attach_hook {
            return Ok(None);
        }

        // Without `-i`, the hook applies to the target's only interface.
        let Some(name) = &hook.ifname else {
            return match interfaces.as_slice() {
                [only] => Ok(Some(only.owner.ifname.clone())),
                // With no candidate or several, go by all of the target's interfaces. That fails
                // unless there is exactly one.
                _ => shape::require_only_ifname_of_target(&self.ctx, target).map(Some),
            };
        };

        // With `-i`, the name must be among the candidates, if there are any.
        let has_name = interfaces.iter().any(|record| record.owner.ifname == *name);
        if !has_name && let Some(first) = interfaces.first() {
            return Err(Error::not_found(format!(
                "`{target}` has the interface `{}`, but no hook requests `{name}`",
                first.owner.ifname
            ))
            .with_hint(format!("add `{}` to its `attach` hook", command!("-i", name))));
        }
        Ok(Some(name.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::{ProjectContainer, Target, choose_replica_for_exclusive_hook};

    /// Returns the name of the chosen container. A name containing `run` is a one-off container,
    /// and a name containing `off` is a stopped container.
    fn chosen_owner_name(names: &[&str], owner: &str) -> Option<String> {
        let containers = Vec::from_iter(names.iter().map(|name| ProjectContainer {
            id: String::new(),
            name: (*name).into(),
            service: "web".parse().unwrap(),
            is_running: !name.contains("off"),
            is_one_off: name.contains("run"),
        }));
        choose_replica_for_exclusive_hook(
            &Vec::from_iter(&containers),
            &[Target::Container(owner.into())],
        )
        .map(|container| container.name.clone())
    }

    #[test]
    fn a_static_address_stays_with_its_container() {
        assert_eq!(chosen_owner_name(&["1", "2"], "2").unwrap(), "2");
        assert_eq!(chosen_owner_name(&["1-off", "2"], "1-off").unwrap(), "1-off");
        assert_eq!(chosen_owner_name(&["1", "2"], "removed").unwrap(), "1");
    }

    #[test]
    fn a_job_gets_a_static_address_only_while_it_is_alone() {
        assert_eq!(chosen_owner_name(&["1-off", "run"], "run").unwrap(), "1-off");
        assert_eq!(chosen_owner_name(&["run-off", "run"], "run-off").unwrap(), "run");
    }
}
