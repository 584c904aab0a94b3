//! Finds the containers of netpipe's networks that their engine should run, and that cannot serve.

use std::net::IpAddr;

use crate::finding::{Code, Finding};
use netpipe_base::{Kind, Result};
use netpipe_containers::{ListedContainer, condition::Condition, networks::DRIVER};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Protocol, Publish, Target, labels::is_netpipes, listed};
use netpipe_sys::reach::{self, Connection};
use netpipe_sys::{listeners, netns::Netns};
use netpipe_tenants::{lookup, ports::wanted::transport};

pub fn examine(ctx: &Context) -> Result<Vec<Finding>> {
    let (mut engine, interrupt) = (ctx.engine()?, &ctx.interrupt);
    let records = ctx.registry()?.attachments()?.records;
    let mut networks = engine.networks_of(DRIVER, interrupt).unwrap_or_default();
    let served = lookup::networks(ctx)?.networks;
    networks.extend(served.keys().map(ToString::to_string));
    let (mut all, mut stopped) = (Vec::new(), Vec::new());
    for container in engine.list(&[], interrupt)? {
        let ListedContainer { name, status, .. } = &container;
        let target = name.parse::<Target>().ok();
        let is_its = |it: &&AttachmentRecord| Some(&it.owner.target) == target.as_ref();
        let links = Vec::from_iter(records.iter().filter(is_its));
        let joined = container.endpoints.iter().map(|it| &it.network);
        let mut joined = joined.chain([&container.network_mode]);
        let network = joined.find(|it| networks.contains(it));
        let is_labelled = container.labels.keys().any(|it| is_netpipes(it));
        // The list's text saves a request for each container that has run well for some time.
        let is_steady = container.state == "running"
            && !status.contains("unhealthy")
            && !status.contains("second");
        let is_skipped = match links.is_empty() {
            true => network.is_none() && !is_labelled,
            false => is_steady && links.iter().all(|it| it.publish.is_empty()),
        };
        if is_skipped {
            continue;
        }
        match engine.condition(&container.id, interrupt) {
            Err(error) if error.kind() == Kind::NotFound => {}
            // One that has kept its links is among the differences from the records.
            Ok(Condition::Stopped) if links.is_empty() => stopped.push(container.name),
            Ok(Condition::Running(_)) if links.is_empty() && container.endpoints.is_empty() => {
                all.extend(network.map(|network| {
let detail = format!("container `{name}` is not connected to `{network}`");
let fix = format!("docker network connect {network} {name}, or with Compose: up -d --force-recreate");
Code::ContainerDisconnected.about(name, detail).fix(fix)
}));
            }
            condition => all.extend(judge_condition(name, condition?, &links)),
        }
    }
    stopped.truncate(8);
    stopped.sort_unstable();
    let detail = format!("stopped containers do not answer: {}", listed(&stopped));
    let fix = format!("if they are needed: docker start {}", stopped.join(" "));
    all.extend((!stopped.is_empty()).then(|| Code::ContainerStopped.about("", detail).fix(fix)));
    Ok(all)
}

fn judge_condition(
    name: &str,
    condition: Condition,
    links: &[&AttachmentRecord],
) -> Option<Finding> {
    let logs = format!("correct the error that `docker logs {name}` shows");
    let start = format!("then: docker start {name}; if it is not needed: docker rm {name}");
    // The finding about its service says whether other backends take over.
    let is_backend = links.iter().any(|it| it.backend.is_some());
    let (code, what, fix) = match condition {
        Condition::Crashing(count) => {
            let what = format!("keeps crashing, and was restarted {count} times");
            let fix = format!("{logs}, then: docker restart {name}");
            (Code::ContainerCrashing, what, fix)
        }
        Condition::CannotStart(why) => {
            let what = format!("cannot start: {:.400}", why.replace(char::is_control, " "));
            (Code::ContainerFailed, what, format!("fix that, {start}"))
        }
        Condition::Ended(code) => {
            let what = format!("has ended with exit code {code}, and is not restarted");
            (Code::ContainerFailed, what, format!("{logs}, {start}"))
        }
        Condition::Unhealthy if !is_backend => {
            let fix = advise_on_health(name);
            (Code::ContainerUnhealthy, "is unhealthy".into(), fix)
        }
        Condition::Paused if !is_backend => {
            let fix = format!("docker unpause {name}");
            (Code::ContainerPaused, "is paused".into(), fix)
        }
        Condition::Running(pid) => {
            let ports = find_closed_ports(pid, links)?;
            let what = format!("listens on none of the ports that it publishes: {ports}");
            let fix = "publish the port that its program uses, and let that listen on 0.0.0.0";
            (Code::PortClosed, what, fix.into())
        }
        _ => return None,
    };
    let detail = format!("container `{name}` {what}");
    Some(code.about(name, detail).fix(fix))
}

pub fn advise_on_health(name: &str) -> String {
    format!(
        "see why its health check fails: docker logs {name}; docker inspect -f '{{{{json .State.Health}}}}' {name}"
    )
}

/// A container's published ports, if all refuse connections. Many containers publish more ports than they use.
fn find_closed_ports(pid: u32, links: &[&AttachmentRecord]) -> Option<String> {
    let link = links.iter().find(|it| !it.publish.is_empty())?;
    let own = link.own_addresses().first()?.ip();
    // A connection would appear in the program's log, so it only confirms that no socket listens.
    let is_closed = |it: &Publish| {
        let addresses = [IpAddr::from([0; 4]), IpAddr::from([0_u16; 8]), own].into_iter();
        let mut open = addresses.flat_map(|ip| listeners::get_ports_at(transport(it.protocol), ip));
        let is_refused = || reach::connect((own, it.port).into()) == Connection::Refused;
        open.all(|port| it.host_of(port).is_none())
            && (it.protocol != Protocol::Tcp || is_refused())
    };
    // The container may just have ended.
    let netns = Netns::open(format!("/proc/{pid}/ns/net").as_ref()).ok()?;
    let are_closed = netns.run(|| link.publish.iter().all(is_closed)).ok()?;
    are_closed.then(|| listed(link.publish.iter().map(|it| it.port)))
}
