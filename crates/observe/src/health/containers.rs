//! Finds containers on netpipe's networks that have crashed, are unhealthy, have stopped, or have
//! lost their network.

use super::compose_hooks::{find_failed_or_unfinished_hooks, list_hook_target_containers};
use super::listening_ports::probe_and_describe_closed_tcp_port;
use crate::finding::{Finding, FindingCode};
use netpipe_attach::disconnected::{self, TargetMissingItsNetwork};
use netpipe_base::{ErrorKind, Result};
use netpipe_containers::{ListedContainer, networks::DRIVER_NAME, run_state::ContainerRunState};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::labels::is_netpipe_label;
use netpipe_spec::{Target, join_with_commas};
use netpipe_tenants::lookup;

const MAX_LISTED_STOPPED_CONTAINERS: usize = 8;

const RECREATE_HINT: &str = "with Compose, use `up -d --force-recreate` instead";
const RERUN_HOOKS_HINT: &str = "in its project, correct any error in `docker compose logs netpipe`, and run the hooks \
     again: docker compose up -d --force-recreate netpipe";

/// Checks the engine's containers that use netpipe, and the hooks of their Compose projects.
pub fn find_crashed_or_unhealthy_containers(ctx: &Context) -> Result<Vec<Finding>> {
    let mut engine = ctx.connect_engine()?;
    let interrupt = &ctx.interrupt;
    let records = ctx.registry()?.attachments()?.records;
    let mut networks = engine
        .list_networks_using_plugin(DRIVER_NAME, interrupt)
        .unwrap_or_default();
    let managed_networks = lookup::read_managed_networks(ctx)?.networks;
    networks.extend(managed_networks.keys().map(ToString::to_string));
    let unhealthy = engine.list_containers(&[("health", &["unhealthy"])], interrupt)?;

    let mut findings = Vec::new();
    let mut stopped = Vec::new();
    let containers = engine.list_containers(&[], interrupt)?;
    let hook_targets = list_hook_target_containers(ctx, &containers)?;
    findings.extend(find_failed_or_unfinished_hooks(ctx, &containers)?);
    for container in containers {
        // Find out whether the container uses netpipe: through an attachment, a network or a label.
        let ListedContainer { name, status, .. } = &container;
        let target = name.parse::<Target>().ok();
        let is_of_container =
            |record: &&AttachmentRecord| Some(&record.owner.target) == target.as_ref();
        let attachments = Vec::from_iter(records.iter().filter(is_of_container));
        let network = container
            .endpoints
            .iter()
            .map(|endpoint| &endpoint.network)
            .chain([&container.network_mode])
            .find(|network| networks.contains(network));
        let is_labelled = container.labels.keys().any(|label| is_netpipe_label(label));

        // Decide from the status text in the container list where possible. This saves an engine
        // request for each container that has been running well for a minute or more ("Up 5
        // minutes" instead of "Up 5 seconds").
        let is_steady = container.state == "running"
            && unhealthy.iter().all(|other| other.id != container.id)
            && !status.contains("second");
        let is_hook_target = container.network_mode == "none" && hook_targets.contains(name);
        let closed_port = attachments
            .iter()
            .find_map(|record| probe_and_describe_closed_tcp_port(ctx, record));
        let should_inspect = if attachments.is_empty() {
            network.is_some() || is_labelled || is_hook_target
        } else {
            !is_steady || closed_port.is_some()
        };
        if !should_inspect {
            continue;
        }

        match engine.query_run_state(&container.id, interrupt) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            // Collect a stopped container only if it has no attachments. Leftover attachments are
            // reported by the check that compares the records with the kernel.
            Ok(ContainerRunState::Stopped) if attachments.is_empty() => {
                stopped.push(container.name);
            }
            Ok(ContainerRunState::Running(..))
                if attachments.is_empty() && container.endpoints.is_empty() =>
            {
                let fix = match network {
                    Some(network) => {
                        format!("docker network connect {network} {name}; {RECREATE_HINT}")
                    }
                    None if is_hook_target => RERUN_HOOKS_HINT.into(),
                    None => continue,
                };
                let detail = format!("container `{name}` is not connected to any network");
                findings.push(
                    FindingCode::ContainerDisconnected
                        .finding(name, detail)
                        .with_fix(fix),
                );
            }
            run_state => {
                if let Some(finding) =
                    crashed_or_unhealthy_finding(name, run_state?, closed_port, &attachments)
                {
                    findings.push(finding);
                }
            }
        }
    }

    if !stopped.is_empty() {
        findings.push(stopped_containers_finding(stopped));
    }
    Ok(findings)
}

fn stopped_containers_finding(mut stopped: Vec<String>) -> Finding {
    let unlisted_count = stopped.len().saturating_sub(MAX_LISTED_STOPPED_CONTAINERS);
    stopped.sort_unstable();
    stopped.truncate(MAX_LISTED_STOPPED_CONTAINERS);

    let mut detail = format!(
        "stopped containers do not respond: {}",
        join_with_commas(&stopped)
    );
    if unlisted_count > 0 {
        detail += &format!(", and {unlisted_count} more");
    }

    let names = stopped.join(" ");
    let fix = format!("if they are needed: docker start {names}");
    FindingCode::ContainerStopped
        .finding(names, detail)
        .with_fix(fix)
}

/// Finds running targets that netpipe disconnected from a network, and that have not been
/// reconnected.
pub fn find_disconnected_by_netpipe(ctx: &Context) -> Result<Vec<Finding>> {
    let to_finding = |entry: TargetMissingItsNetwork| {
        let TargetMissingItsNetwork {
            target,
            network,
            reason,
            ..
        } = &entry;
        let detail = format!(
            "netpipe has disconnected `{target}` from network `{network}`, because {reason}"
        );
        let connect = match entry.format_restart_command() {
            Some(restart) => restart,
            None => format!("netpipe attach {target} net:{network}"),
        };
        let fix = format!(
            "add the network again if it is missing, then: {connect}; to accept this: netpipe \
             detach {target}"
        );
        FindingCode::ContainerDisconnected
            .finding(target.to_string(), detail)
            .with_fix(fix)
    };
    Ok(disconnected::list_still_disconnected(ctx)?
        .into_iter()
        .map(to_finding)
        .collect())
}

/// Returns the finding for a container that is crashing, has failed, is unhealthy or paused, or has
/// a closed port. `closed_port` describes a needed port on which the container does not listen.
fn crashed_or_unhealthy_finding(
    name: &str,
    run_state: ContainerRunState,
    closed_port: Option<String>,
    attachments: &[&AttachmentRecord],
) -> Option<Finding> {
    let logs_hint = format!("correct the error that `docker logs {name}` shows");
    let start_hint = format!("then: docker start {name}; if it is not needed: docker rm {name}");
    // An unhealthy or paused backend is reported with its service, whose finding says whether other
    // backends take over.
    let is_backend = attachments.iter().any(|record| record.backend.is_some());

    let (code, problem, fix) = match run_state {
        ContainerRunState::Running(_) if closed_port.is_none() => return None,
        ContainerRunState::Crashing(count) | ContainerRunState::Running(Some(count)) => {
            let problem = format!("keeps crashing, and was restarted {count} times");
            let fix = format!("{logs_hint}, then: docker restart {name}");
            (FindingCode::ContainerCrashing, problem, fix)
        }
        ContainerRunState::CannotStart(reason) => {
            let problem = format!(
                "cannot start: {:.400}",
                reason.replace(char::is_control, " ")
            );
            (
                FindingCode::ContainerFailed,
                problem,
                format!("resolve it, {start_hint}"),
            )
        }
        ContainerRunState::Exited(code) => {
            let problem = format!("has exited with code {code}, and is not restarted");
            (
                FindingCode::ContainerFailed,
                problem,
                format!("{logs_hint}, {start_hint}"),
            )
        }
        ContainerRunState::Unhealthy if !is_backend => {
            let fix = failed_health_check_hint(name);
            (FindingCode::ContainerUnhealthy, "is unhealthy".into(), fix)
        }
        ContainerRunState::Paused if !is_backend => {
            let fix = format!("docker unpause {name}");
            (FindingCode::ContainerPaused, "is paused".into(), fix)
        }
        ContainerRunState::Running(None) => {
            let fix = "use the same port in both places, and let its program listen on 0.0.0.0; \
                       if it only starts slowly, give it a health check";
            (FindingCode::PortClosed, closed_port?, fix.into())
        }
        _ => return None,
    };

    let detail = format!("container `{name}` {problem}");
    Some(code.finding(name, detail).with_fix(fix))
}

pub fn failed_health_check_hint(name: &str) -> String {
    format!(
        "see why its health check fails: docker logs {name}; docker inspect -f '{{{{json \
         .State.Health}}}}' {name}"
    )
}

#[cfg(test)]
mod tests {
    use super::stopped_containers_finding;

    #[test]
    fn the_first_stopped_containers_by_name_are_listed_and_the_rest_counted() {
        let stopped = "j i h g f e d c b a".split(' ').map(String::from).collect();

        let finding = stopped_containers_finding(stopped);

        assert_eq!(finding.subject, "a b c d e f g h");
        assert_eq!(
            finding.detail,
            "stopped containers do not respond: a, b, c, d, e, f, g, h, and 2 more"
        );
    }
}
