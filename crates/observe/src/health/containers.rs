//! The check of `netpipe status` for containers that have crashed, are unhealthy, have stopped, or
//! have lost their network.
//!
//! The details take one request to the engine for each container, so the engine's listing is used
//! first, to skip attached containers that have been running well for a while.

use std::collections::BTreeSet;

use super::compose_hooks::{
    find_failed_or_unfinished_hooks, has_run_for_under_a_minute, list_hook_target_containers,
};
use super::listening_ports::probe_and_describe_closed_tcp_port;
use crate::finding::{Finding, FindingCode};
use netpipe_attach::disconnected::{self, NetworkEvictionMarker};
use netpipe_base::{ErrorKind, Result, command};
use netpipe_containers::{ListedContainer, run_state::ContainerRunState};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::labels::is_netpipe_label;
use netpipe_spec::{EngineProgram, Target, join_with_commas};
use netpipe_tenants::lookup;

const MAX_LISTED_STOPPED_CONTAINERS: usize = 8;

const RECREATE_HINT: &str = "with Compose, use `up -d --force-recreate` instead";
const RERUN_HOOKS_HINT: &str = "in its project, correct any error in `docker compose logs netpipe`, and run the hooks \
     again: docker compose up -d --force-recreate netpipe";
/// The fix for a port on which a container does not listen. "Both places" are the program's own
/// settings, and the published port or the access list.
const CLOSED_PORT_HINT: &str = "use the same port in both places, and let its program listen on \
                                0.0.0.0; if it only starts slowly, give it a health check";

pub fn find_crashed_or_unhealthy_containers(ctx: &Context) -> Result<Vec<Finding>> {
    let mut engine = ctx.connect_engine()?;
    let interrupt = &ctx.interrupt;
    let attachment_records = ctx.registry()?.attachments()?.records;

    // netpipe's networks are those that Docker runs through netpipe's plugin, and those whose
    // gateway netpipe provides.
    let mut netpipe_networks =
        BTreeSet::from_iter(engine.list_networks_using_plugin(interrupt).unwrap_or_default());
    let managed_networks = lookup::read_managed_networks(ctx)?.networks;
    netpipe_networks.extend(managed_networks.keys().map(ToString::to_string));

    let unhealthy = engine.list_containers(&[("health", &["unhealthy"])], interrupt)?;
    let containers = engine.list_containers(&[], interrupt)?;
    let program = engine.query_program(interrupt)?;
    let hook_targets = list_hook_target_containers(ctx, &containers)?;

    let mut findings = find_failed_or_unfinished_hooks(ctx, &containers)?;
    let mut stopped_names = Vec::new();
    for container in &containers {
        let usage =
            NetpipeUsage::of(container, &attachment_records, &netpipe_networks, &hook_targets);
        let closed_port = usage
            .attachments
            .iter()
            .find_map(|record| probe_and_describe_closed_tcp_port(ctx, record));
        let seems_fine =
            is_healthy_and_not_just_started(container, &unhealthy) && closed_port.is_none();
        if !usage.should_inspect_container_via_engine(seems_fine) {
            continue;
        }

        let run_state = match engine.query_run_state(&container.id, interrupt) {
            // The container was removed after the engine had listed it.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            result => result?,
        };
        let is_attached = !usage.attachments.is_empty();
        match run_state {
            // Collect a stopped container only if it has no attachments. Leftover attachments are
            // reported by the check that compares the records with the kernel.
            ContainerRunState::Stopped if !is_attached => {
                stopped_names.push(container.name.clone());
            }
            ContainerRunState::Running(_) if !is_attached && container.endpoints.is_empty() => {
                findings.extend(container_without_network_finding(
                    program,
                    &container.name,
                    &usage,
                ));
            }
            _ => findings.extend(crashed_or_unhealthy_finding(
                program,
                &container.name,
                run_state,
                closed_port,
                &usage.attachments,
            )),
        }
    }

    if !stopped_names.is_empty() {
        findings.push(stopped_containers_finding(program, stopped_names));
    }
    Ok(findings)
}

/// The ways in which a container uses netpipe, or is meant to.
struct NetpipeUsage<'a> {
    attachments: Vec<&'a AttachmentRecord>,
    /// The first of netpipe's networks that the container is connected to, or was started with.
    network: Option<&'a String>,
    has_netpipe_label: bool,
    /// Whether the container has no network of its own, and relies on a Compose hook to attach it.
    is_hook_target: bool,
}

impl<'a> NetpipeUsage<'a> {
    fn of(
        container: &'a ListedContainer,
        records: &'a [AttachmentRecord],
        netpipe_networks: &BTreeSet<String>,
        hook_targets: &[String],
    ) -> Self {
        let attachments = match container.name.parse::<Target>() {
            Ok(target) => records.iter().filter(|record| record.owner.target == target).collect(),
            Err(_) => Vec::new(),
        };
        let connected_networks = container.endpoints.iter().map(|endpoint| &endpoint.network);
        // `network_mode` is the network that the container was started with, which it may have been
        // disconnected from since.
        let network = connected_networks
            .chain([&container.network_mode])
            .find(|network| netpipe_networks.contains(*network));

        Self {
            attachments,
            network,
            has_netpipe_label: container.labels.keys().any(|label| is_netpipe_label(label)),
            is_hook_target: container.network_mode == "none"
                && hook_targets.contains(&container.name),
        }
    }

    /// Returns whether the container's details should be requested from the engine. They are needed
    /// for an attached container that does not seem fine, and for a container that is meant to use
    /// netpipe but is not attached.
    fn should_inspect_container_via_engine(&self, seems_fine: bool) -> bool {
        if self.attachments.is_empty() {
            self.network.is_some() || self.has_netpipe_label || self.is_hook_target
        } else {
            !seems_fine
        }
    }
}

fn is_healthy_and_not_just_started(
    container: &ListedContainer,
    unhealthy: &[ListedContainer],
) -> bool {
    container.state == "running"
        && !has_run_for_under_a_minute(container)
        && unhealthy.iter().all(|other| other.id != container.id)
}

/// Returns the finding for a running container without any network, if it is known how the container
/// should be connected.
fn container_without_network_finding(
    program: EngineProgram,
    name: &str,
    usage: &NetpipeUsage<'_>,
) -> Option<Finding> {
    let fix = match usage.network {
        Some(network) => format!(
            "{}; {RECREATE_HINT}",
            command!(program, "network connect").operand(network).word(name)
        ),
        None if usage.is_hook_target => RERUN_HOOKS_HINT.into(),
        // The container just has a label, which does not say how to reconnect it.
        None => return None,
    };
    let detail = format!("container `{name}` is not connected to any network");
    Some(FindingCode::ContainerDisconnected.finding(name, detail).with_fix(fix))
}

fn stopped_containers_finding(program: EngineProgram, mut stopped: Vec<String>) -> Finding {
    let unlisted_count = stopped.len().saturating_sub(MAX_LISTED_STOPPED_CONTAINERS);
    stopped.sort_unstable();
    stopped.truncate(MAX_LISTED_STOPPED_CONTAINERS);

    let mut detail = format!("stopped containers do not respond: {}", join_with_commas(&stopped));
    if unlisted_count > 0 {
        detail += &format!(", and {unlisted_count} more");
    }

    let names = stopped.join(" ");
    let fix = format!("if they are needed: {}", command!(program, "start", ..&stopped));
    FindingCode::ContainerStopped.finding(names, detail).with_fix(fix)
}

/// Finds running targets that netpipe disconnected from a network, and that have not been
/// reconnected.
pub fn find_disconnected_by_netpipe(ctx: &Context) -> Result<Vec<Finding>> {
    let to_finding = |entry: NetworkEvictionMarker| {
        let NetworkEvictionMarker { target, network, reason, .. } = &entry;
        let detail = format!(
            "netpipe has disconnected `{target}` from network `{network}`, because {reason}"
        );
        let reconnect_command = match entry.format_restart_command() {
            Some(restart) => restart,
            None => command!("netpipe attach", target, format!("net:{network}")).to_string(),
        };
        let mut fix = format!("add the network again if it is missing, then: {reconnect_command}");
        if let Some(command) =
            entry.format_command_to_dismiss_eviction(&ctx.list_target_interfaces(target)?)
        {
            fix = format!("{fix}; to accept this: {command}");
        }

        Ok(FindingCode::ContainerDisconnected.finding(target.to_string(), detail).with_fix(fix))
    };
    disconnected::list_still_disconnected(ctx)?.into_iter().map(to_finding).collect()
}

/// `closed_port` describes a needed port on which the container does not listen.
fn crashed_or_unhealthy_finding(
    program: EngineProgram,
    name: &str,
    run_state: ContainerRunState,
    closed_port: Option<String>,
    attachments: &[&AttachmentRecord],
) -> Option<Finding> {
    let build_finding = |code: FindingCode, problem: &str, fix: String| {
        let detail = format!("container `{name}` {problem}");
        Some(code.finding(name, detail).with_fix(fix))
    };
    let logs_hint = format!("correct the error that `{}` shows", command!(program, "logs", name));
    let start_hint = format!(
        "then: {}; if it is not needed: {}",
        command!(program, "start", name),
        command!(program, "rm", name)
    );
    let crashing_finding = |count: i64| {
        let problem = format!("keeps crashing, and was restarted {count} times");
        build_finding(
            FindingCode::ContainerCrashing,
            &problem,
            format!("{logs_hint}, then: {}", command!(program, "restart", name)),
        )
    };
    // An unhealthy or paused backend of a load-balanced service is left to the check of services,
    // which knows whether other backends take over.
    let is_backend = attachments.iter().any(|record| record.backend.is_some());

    match run_state {
        ContainerRunState::Crashing(restart_count) => crashing_finding(restart_count),
        // A running container is reported only if it has a closed port. After recent restarts, the
        // likely reason is that the container crashes before it listens.
        ContainerRunState::Running(recent_restart_count) => {
            let problem = closed_port?;
            match recent_restart_count {
                Some(restart_count) => crashing_finding(restart_count),
                None => build_finding(FindingCode::PortClosed, &problem, CLOSED_PORT_HINT.into()),
            }
        }
        ContainerRunState::CannotStart(reason) => {
            let problem = format!("cannot start: {:.400}", reason.replace(char::is_control, " "));
            build_finding(
                FindingCode::ContainerFailed,
                &problem,
                format!("resolve it, {start_hint}"),
            )
        }
        ContainerRunState::Exited(code) => {
            let problem = format!("has exited with code {code}, and is not restarted");
            build_finding(
                FindingCode::ContainerFailed,
                &problem,
                format!("{logs_hint}, {start_hint}"),
            )
        }
        ContainerRunState::Unhealthy if !is_backend => build_finding(
            FindingCode::ContainerUnhealthy,
            "is unhealthy",
            failed_health_check_hint(program, name),
        ),
        ContainerRunState::Paused if !is_backend => build_finding(
            FindingCode::ContainerPaused,
            "is paused",
            command!(program, "unpause", name).to_string(),
        ),
        // What remains is reported elsewhere or needs no finding, such as an unhealthy backend, or
        // a stopped container that still has attachments.
        _ => None,
    }
}

pub fn failed_health_check_hint(program: EngineProgram, name: &str) -> String {
    format!(
        "see why its health check fails: {}",
        command!(program, "logs", name, ";", program, "inspect -f '{{json .State.Health}}'", name)
    )
}

#[cfg(test)]
mod tests {
    use super::{EngineProgram, stopped_containers_finding};

    #[test]
    fn the_first_stopped_containers_by_name_are_listed_and_the_rest_counted() {
        let stopped = "j i h g f e d c b a".split(' ').map(String::from).collect();

        let finding = stopped_containers_finding(EngineProgram::Podman, stopped);

        assert_eq!(finding.fix.unwrap(), "if they are needed: podman start a b c d e f g h");
        assert_eq!(finding.subject, "a b c d e f g h");
        assert_eq!(
            finding.detail,
            "stopped containers do not respond: a, b, c, d, e, f, g, h, and 2 more"
        );
    }
}
