//! Compares one run of a sidecar's hooks with the next, to find what the user has changed. A project
//! may have several sidecars, a sidecar may have replicas, and the user may rename it, so not every
//! older hook is replaced. This file does no I/O.

use netpipe_containers::compose::{OwnSidecarContainer, ProjectContainer};
use netpipe_registry::compose_hooks::{HookCommand, RecordedHook, SidecarRun};
use netpipe_spec::ComposeName;

/// Returns the current run (one start of the Compose sidecar's container) if one of `hooks` has
/// already recorded it. A `docker compose run` container gets its service's latest run, if there is
/// one. Otherwise returns a new run with the next number.
pub(super) fn current_or_next_sidecar_run(
    hooks: &[RecordedHook],
    sidecar: &OwnSidecarContainer,
) -> SidecarRun {
    let runs = || hooks.iter().map(|hook| &hook.run);
    // A `docker compose run` container may exit before its last hook, so its hooks join the
    // service's latest run instead of starting a new one.
    let is_current = |run: &&SidecarRun| {
        let is_same_start = run.container == sidecar.id && run.started == sidecar.started;
        is_same_start || (sidecar.is_one_off && run.service == sidecar.service)
    };

    runs().filter(is_current).max_by_key(|run| run.number).cloned().unwrap_or_else(|| SidecarRun {
        number: runs().map(|run| run.number).max().unwrap_or(0) + 1,
        service: sidecar.service.clone(),
        container: sidecar.id.clone(),
        started: sidecar.started,
        config_hash: sidecar.config_hash.clone(),
    })
}

pub(super) fn find_latest_run(hooks: &[RecordedHook]) -> Option<&SidecarRun> {
    hooks.iter().map(|hook| &hook.run).max_by_key(|run| run.number)
}

/// Returns whether the hooks of the sidecar run `run` override conflicting hooks of the run
/// `earlier`. A run of another Compose service is overridden only if that service has no
/// containers, because it may then be the same sidecar under a former name.
pub(super) fn does_sidecar_run_override_earlier(
    run: &SidecarRun,
    earlier: &SidecarRun,
    containers: &[ProjectContainer],
) -> bool {
    let is_other_sidecar = earlier.service != run.service
        && containers.iter().any(|container| container.service == earlier.service);
    earlier.number < run.number && !is_other_sidecar
}

pub(super) struct UpsertedHook {
    pub position: usize,
    /// Whether an equal hook was already in effect.
    pub is_repeat: bool,
}

/// Adds a hook to the list, or updates the equal hook that the list already has.
///
/// The order of hooks determines the interface names of a new container, so a hook moves only if
/// the Compose file's order has changed. If the list is `a b c` and a run calls `c` and then `a`,
/// the list becomes `b c a`.
pub(super) fn upsert_hook_in_list(
    hooks: &mut Vec<RecordedHook>,
    run: &SidecarRun,
    request: HookCommand,
) -> UpsertedHook {
    let is_equal = |hook: &RecordedHook| hook.run.service == run.service && hook.request == request;
    let Some(old_position) = hooks.iter().position(is_equal) else {
        hooks.push(RecordedHook { run: run.clone(), request, links: Vec::new(), expired: false });
        return UpsertedHook { position: hooks.len() - 1, is_repeat: false };
    };

    let last_of_run = hooks.iter().rposition(|hook| hook.run == *run).unwrap_or(0);
    let mut hook = hooks.remove(old_position);
    // If the run's last hook came after this hook, the removal has lowered its index by one.
    // Inserting this hook at `last_of_run` then puts it right behind that last hook.
    let position = if hook.run == *run { old_position } else { old_position.max(last_of_run) };

    hook.run = run.clone();
    // An expired hook is not a repeat, because another hook may have overwritten its effects.
    let is_repeat = !hook.expired;
    hook.expired = false;
    hooks.insert(position, hook);
    UpsertedHook { position, is_repeat }
}

/// Returns the service names that the sidecar had before it was renamed.
///
/// A service without a container may be the sidecar's former name. But it may also be another
/// sidecar whose stopped container was pruned. So a name counts only if one of its hooks has the
/// same target or object as a hook of `run`.
fn old_service_names_of_renamed_sidecar(
    hooks: &[RecordedHook],
    run: &SidecarRun,
    containers: &[ProjectContainer],
) -> Vec<ComposeName> {
    let has_successor = |old: &RecordedHook| {
        let mut current = hooks.iter().filter(|hook| hook.run == *run);
        current.any(|hook| {
            hook.target() == old.target() && hook.objects().first() == old.objects().first()
        })
    };

    hooks
        .iter()
        .filter(|hook| {
            does_sidecar_run_override_earlier(run, &hook.run, containers) && has_successor(hook)
        })
        .map(|hook| hook.run.service.clone())
        .collect()
}

/// Calls `mark` for the sidecar's earlier hooks that `run` has not repeated. Skips the hooks of
/// another replica of the sidecar that is still running.
pub(super) fn mark_unrepeated_hooks(
    hooks: &mut [RecordedHook],
    run: &SidecarRun,
    containers: &[ProjectContainer],
    mark: impl Fn(&mut RecordedHook),
) {
    let has_run_any_hook = hooks.iter().any(|hook| hook.run == *run);
    let mut own_names = old_service_names_of_renamed_sidecar(hooks, run, containers);
    own_names.push(run.service.clone());

    for hook in hooks {
        if hook.run == *run || !own_names.contains(&hook.run.service) {
            continue;
        }
        if is_from_other_running_replica(&hook.run, run, containers) {
            continue;
        }

        // If no hook ran, mark the old hooks only if the service's definition has changed: tools
        // other than Compose recreate a container without running its hooks.
        if has_run_any_hook || hook.run.config_hash != run.config_hash {
            mark(hook);
        }
    }
}

fn is_from_other_running_replica(
    earlier: &SidecarRun,
    run: &SidecarRun,
    containers: &[ProjectContainer],
) -> bool {
    earlier.container != run.container
        && containers
            .iter()
            .any(|container| container.id == earlier.container && container.is_running)
}

#[cfg(test)]
mod tests {
    use netpipe_registry::compose_hooks::HookHostObjectId;

    use super::{
        HookCommand, RecordedHook, SidecarRun, does_sidecar_run_override_earlier,
        mark_unrepeated_hooks, upsert_hook_in_list,
    };

    /// Builds a run of the sidecar `service`. A different `hash` stands for an edited definition.
    fn build_run(number: u64, service: &str, hash: &str) -> SidecarRun {
        SidecarRun {
            number,
            service: service.parse().unwrap(),
            container: number.to_string(),
            started: number,
            config_hash: hash.into(),
        }
    }

    /// Runs one hook per letter, and returns the letters of the resulting list, with expired hooks
    /// in upper case.
    fn run_hooks(hooks: &mut Vec<RecordedHook>, run: &SidecarRun, letters: &str) -> String {
        for letter in letters.chars() {
            upsert_hook_in_list(
                hooks,
                run,
                HookCommand::Host {
                    args: vec![letter.into()],
                    objects: vec![HookHostObjectId::Bridge(letter.to_string().parse().unwrap())],
                },
            );
        }
        mark_unrepeated_hooks(hooks, run, &[], |hook| hook.expired = true);

        let describe = |hook: &RecordedHook| match &hook.request {
            HookCommand::Host { args, .. } if hook.expired => args[0].to_uppercase(),
            HookCommand::Host { args, .. } => args[0].clone(),
            _ => String::new(),
        };
        hooks.iter().map(describe).collect()
    }

    #[test]
    fn the_list_follows_the_latest_run() {
        let hooks = &mut Vec::new();
        assert_eq!(run_hooks(hooks, &build_run(1, "net", "x"), "abc"), "abc");
        assert_eq!(run_hooks(hooks, &build_run(2, "net", "y"), "cda"), "Bcda");
        assert_eq!(run_hooks(hooks, &build_run(3, "net", "z"), "bcb"), "bcDA");
    }

    #[test]
    fn a_run_without_hooks_counts_only_with_a_new_definition() {
        let hooks = &mut Vec::new();
        run_hooks(hooks, &build_run(1, "net", "x"), "ab");
        assert_eq!(run_hooks(hooks, &build_run(2, "net", "x"), ""), "ab");
        assert_eq!(run_hooks(hooks, &build_run(2, "other", "y"), "c"), "abc");
        assert_eq!(run_hooks(hooks, &build_run(3, "net", "y"), ""), "ABc");
    }

    #[test]
    fn a_renamed_sidecar_replaces_its_former_self() {
        let hooks = &mut Vec::new();
        run_hooks(hooks, &build_run(1, "net", "x"), "ab");
        assert_eq!(run_hooks(hooks, &build_run(2, "wires", "y"), "a"), "ABa");
    }

    #[test]
    fn only_a_later_run_wins_a_conflict() {
        let [first, second] = [1, 2].map(|number| build_run(number, "net", "x"));
        assert!(does_sidecar_run_override_earlier(&second, &first, &[]));
        assert!(!does_sidecar_run_override_earlier(&first, &second, &[]));
        assert!(!does_sidecar_run_override_earlier(&second, &second, &[]));
    }
}
