//! Finds the containers of netpipe's networks that their engine should run, and that cannot serve.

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

const RECREATE_HINT: &str = "with Compose, use `up -d --force-recreate` instead";
const RERUN_HOOKS_HINT: &str = "in its project, correct any error in `docker compose logs netpipe`, and run the hooks again: \
                         docker compose up -d --force-recreate netpipe";

pub fn find_crashed_or_unhealthy_containers(ctx: &Context) -> Result<Vec<Finding>> {
    let mut engine = ctx.connect_engine()?;
    let interrupt = &ctx.interrupt;
    let records = ctx.registry()?.attachments()?.records;
    let mut networks = engine
        .list_networks_using_plugin(DRIVER_NAME, interrupt)
        .unwrap_or_default();
    let served = lookup::read_managed_networks(ctx)?.networks;
    networks.extend(served.keys().map(ToString::to_string));
    let unhealthy = engine.list_containers(&[("health", &["unhealthy"])], interrupt)?;
    let mut all = Vec::new();
    let mut stopped = Vec::new();
    let containers = engine.list_containers(&[], interrupt)?;
    let hooked = list_hook_target_containers(ctx, &containers)?;
    all.extend(find_failed_or_unfinished_hooks(ctx, &containers)?);
    for container in containers {
        let ListedContainer { name, status, .. } = &container;
        let target = name.parse::<Target>().ok();
        let is_its = |it: &&AttachmentRecord| Some(&it.owner.target) == target.as_ref();
        let links = Vec::from_iter(records.iter().filter(is_its));
        let joined = container.endpoints.iter().map(|it| &it.network);
        let mut joined = joined.chain([&container.network_mode]);
        let network = joined.find(|it| networks.contains(it));
        let is_labelled = container.labels.keys().any(|it| is_netpipe_label(it));
        // The list's text saves a request for each container that has run well for some time.
        let is_steady = container.state == "running"
            && unhealthy.iter().all(|it| it.id != container.id)
            && !status.contains("second");
        let is_hooked = container.network_mode == "none" && hooked.contains(name);
        let closed = links
            .iter()
            .find_map(|it| probe_and_describe_closed_tcp_port(ctx, it));
        let is_skipped = if links.is_empty() {
            network.is_none() && !is_labelled && !is_hooked
        } else {
            is_steady && closed.is_none()
        };
        if is_skipped {
            continue;
        }
        match engine.query_run_state(&container.id, interrupt) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            // One that has kept its links is among the differences from the records.
            Ok(ContainerRunState::Stopped) if links.is_empty() => stopped.push(container.name),
            Ok(ContainerRunState::Running(..))
                if links.is_empty() && container.endpoints.is_empty() =>
            {
                let fix = match network {
                    Some(network) => {
                        format!("docker network connect {network} {name}; {RECREATE_HINT}")
                    }
                    None if is_hooked => RERUN_HOOKS_HINT.into(),
                    None => continue,
                };
                let detail = format!("container `{name}` is connected to no network");
                all.push(
                    FindingCode::ContainerDisconnected
                        .finding(name, detail)
                        .with_fix(fix),
                );
            }
            condition => all.extend(crashed_or_unhealthy_finding(
                name, condition?, closed, &links,
            )),
        }
    }
    stopped.truncate(8);
    stopped.sort_unstable();
    let detail = format!(
        "stopped containers do not answer: {}",
        join_with_commas(&stopped)
    );
    let names = stopped.join(" ");
    let fix = format!("if they are needed: docker start {names}");
    all.extend((!stopped.is_empty()).then(|| {
        FindingCode::ContainerStopped
            .finding(names, detail)
            .with_fix(fix)
    }));
    Ok(all)
}

/// The running targets that netpipe itself has disconnected, and that are not in that network again.
pub fn find_disconnected_by_netpipe(ctx: &Context) -> Result<Vec<Finding>> {
    let describe = |note: TargetMissingItsNetwork| {
        let TargetMissingItsNetwork {
            target,
            network,
            reason,
            ..
        } = &note;
        let detail = format!(
            "netpipe has disconnected `{target}` from network `{network}`, because {reason}"
        );
        let connect = match note.format_restart_command() {
            Some(restart) => restart,
            None => format!("netpipe attach {target} net:{network}"),
        };
        let fix = format!(
            "add the network again if it is missing, then: {connect}; to accept this: netpipe detach {target}"
        );
        FindingCode::ContainerDisconnected
            .finding(target.to_string(), detail)
            .with_fix(fix)
    };
    Ok(disconnected::list_still_disconnected(ctx)?
        .into_iter()
        .map(describe)
        .collect())
}

fn crashed_or_unhealthy_finding(
    name: &str,
    condition: ContainerRunState,
    closed: Option<String>,
    links: &[&AttachmentRecord],
) -> Option<Finding> {
    let logs = format!("correct the error that `docker logs {name}` shows");
    let start = format!("then: docker start {name}; if it is not needed: docker rm {name}");
    // The finding about its service says whether other backends take over.
    let is_backend = links.iter().any(|it| it.backend.is_some());
    let (code, what, fix) = match condition {
        ContainerRunState::Running(_) if closed.is_none() => return None,
        ContainerRunState::Crashing(count) | ContainerRunState::Running(Some(count)) => {
            let what = format!("keeps crashing, and was restarted {count} times");
            let fix = format!("{logs}, then: docker restart {name}");
            (FindingCode::ContainerCrashing, what, fix)
        }
        ContainerRunState::CannotStart(why) => {
            let what = format!("cannot start: {:.400}", why.replace(char::is_control, " "));
            (
                FindingCode::ContainerFailed,
                what,
                format!("resolve it, {start}"),
            )
        }
        ContainerRunState::Ended(code) => {
            let what = format!("has ended with exit code {code}, and is not restarted");
            (
                FindingCode::ContainerFailed,
                what,
                format!("{logs}, {start}"),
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
            (FindingCode::PortClosed, closed?, fix.into())
        }
        _ => return None,
    };
    let detail = format!("container `{name}` {what}");
    Some(code.finding(name, detail).with_fix(fix))
}

pub fn failed_health_check_hint(name: &str) -> String {
    format!(
        "see why its health check fails: docker logs {name}; docker inspect -f '{{{{json .State.Health}}}}' {name}"
    )
}
