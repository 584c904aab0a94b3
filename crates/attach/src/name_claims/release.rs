//! Ends this host's claims to DNS names. A claim outlasts its container's stop, and its replacement
//! by another container of the same name or Compose service.

use std::path::PathBuf;

use super::engine_view::{EngineContainerListing, list_containers_by_engine};
use netpipe_base::Result;
use netpipe_containers::ListedContainer;
use netpipe_containers::starting::find_container_on_disk;
use netpipe_context::Context;
use netpipe_registry::name_claim::NameClaimRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::NetworkName;
use netpipe_spec::stateful::{StatefulContainer, compose_service_unless_one_off_container};

/// A container's share in a claim that it does not seem to need.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnusedDnsNameClaim {
    pub network: NetworkName,
    pub name: String,
    container_id: String,
    pub reason: UnusedNameClaimReason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnusedNameClaimReason {
    /// The container was removed, and no replacement is waiting for the name.
    Removed,
    /// The container or its replacement runs without the name, or its first start has failed. It
    /// looks the same for a moment at each start and stop.
    RunsWithoutName,
}

impl UnusedDnsNameClaim {
    pub fn release(&self, ctx: &Context) -> Result<()> {
        let names = std::slice::from_ref(&self.name);
        release_names(ctx, &self.network, names, &self.container_id)
    }
}

pub(super) fn release_names(
    ctx: &Context,
    network: &NetworkName,
    names: &[String],
    container_id: &str,
) -> Result<()> {
    ctx.registry()?.update_dns_name_claims_in_store(network, names, |containers| {
        containers.retain(|container| container.id != container_id);
    })
}

pub(super) fn release_all_names(ctx: &Context, container_id: &str) -> Result<()> {
    for claim in ctx.registry()?.list_dns_name_claims_of_this_host()? {
        if claim.containers.iter().any(|held| held.id == container_id) {
            release_names(ctx, &claim.network, &[claim.name], container_id)?;
        }
    }
    Ok(())
}

/// Releases the names of links that the user has detached.
pub fn release_names_of_detached(ctx: &Context, detached: &[AttachmentRecord]) -> Result<()> {
    for record in detached {
        let (Some(container), Some(network)) = (&record.stateful, &record.network) else {
            continue;
        };

        let remaining = ctx.registry()?.attachments_of_target(&record.owner.target)?;
        let mut names = Vec::from_iter(record.stateful_dns_names_to_claim());
        names.retain(|name| !remaining.iter().any(|link| has_name(link, network, name)));
        release_names(ctx, network, &names, &container.id)?;
    }
    Ok(())
}

fn has_name(record: &AttachmentRecord, network: &NetworkName, name: &str) -> bool {
    record.network.as_ref() == Some(network) && record.stateful_dns_names_to_claim().contains(name)
}

/// Compares this host's claims with its records and with the engines at `sockets`.
pub fn find_unused_names(ctx: &Context, sockets: &[PathBuf]) -> Result<Vec<UnusedDnsNameClaim>> {
    // The claims are read first, so that each of their containers is older than the lists.
    let claims = ctx.registry()?.list_dns_name_claims_of_this_host()?;
    if claims.is_empty() {
        return Ok(Vec::new());
    }
    let engines = list_containers_by_engine(ctx, sockets)?;
    let listed = Vec::from_iter(engines.iter().flat_map(|engine| &engine.containers));
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|record| record.stateful.is_some());

    let mut unused = Vec::new();
    for claim in &claims {
        for container in &claim.containers {
            let has_link = records.iter().any(|record| {
                record.stateful.iter().any(|linked| linked.id == container.id)
                    && has_name(record, &claim.network, &claim.name)
            });
            let may_exist = || may_exist_unlisted(container, &engines);
            if let Some(reason) =
                find_reason_name_claim_is_unused(container, claim, &listed, has_link, may_exist)
            {
                unused.push(UnusedDnsNameClaim {
                    network: claim.network.clone(),
                    name: claim.name.clone(),
                    container_id: container.id.clone(),
                    reason,
                });
            }
        }
    }
    Ok(unused)
}

/// Returns whether a container that no engine has listed, or another of its name, may still exist.
fn may_exist_unlisted(container: &StatefulContainer, engines: &[EngineContainerListing]) -> bool {
    if let Some(directory) = container.described_in.as_ref().filter(|path| path.is_dir()) {
        return [&container.id, &container.name]
            .into_iter()
            .any(|word| !matches!(find_container_on_disk(directory, word), Ok(None)));
    }

    let was_asked =
        |socket: &String| engines.iter().any(|engine| engine.client.is_at_socket(socket));
    !container.engine.as_ref().is_some_and(was_asked)
}

/// Returns why `container` does not need its share in `claim`, or `None` if it does.
fn find_reason_name_claim_is_unused(
    container: &StatefulContainer,
    claim: &NameClaimRecord,
    listed: &[&ListedContainer],
    has_link: bool,
    may_exist_unlisted: impl FnOnce() -> bool,
) -> Option<UnusedNameClaimReason> {
    if let Some(itself) = listed.iter().find(|other| other.id == container.id) {
        // One that has never run has no data. A predecessor's share keeps the name on this host.
        // Podman 4 lists all its containers as created after a reboot.
        let is_podmans = |directory: &PathBuf| !directory.ends_with("containers");
        let has_never_run =
            itself.state == "created" && !container.described_in.as_ref().is_some_and(is_podmans);
        let lacks_name = (itself.state == "running" || has_never_run) && !has_link;
        return lacks_name.then_some(UnusedNameClaimReason::RunsWithoutName);
    }

    let replacements = Vec::from_iter(listed.iter().filter(|other| {
        let is_same_service = container.compose.is_some()
            && compose_service_unless_one_off_container(&other.labels) == container.compose;
        is_same_service || other.name == container.name
    }));
    if replacements.is_empty() {
        return (!may_exist_unlisted()).then_some(UnusedNameClaimReason::Removed);
    }

    // A replacement that has never run loses its share if its start is refused.
    let has_taken_over = replacements.iter().any(|other| {
        other.state != "created" && claim.containers.iter().any(|held| held.id == other.id)
    });
    if has_taken_over {
        return Some(UnusedNameClaimReason::Removed);
    }
    let all_run = replacements.iter().all(|other| other.state == "running");
    all_run.then_some(UnusedNameClaimReason::RunsWithoutName)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::UnusedNameClaimReason::{Removed, RunsWithoutName};
    use super::*;

    /// Parses `ID NAME STATE COMPOSE_SERVICE`.
    fn parse_listed(text: &str) -> ListedContainer {
        let words = Vec::from_iter(text.split(' '));
        let labels = json!({"annotations": [], "all": {
            "com.docker.compose.project": "shop", "com.docker.compose.service": words[3],
            "com.docker.compose.config-hash": "1",
        }});
        ListedContainer {
            id: words[0].into(),
            name: words[1].into(),
            state: words[2].into(),
            labels: serde_json::from_value(labels).unwrap(),
            ..ListedContainer::default()
        }
    }

    #[test]
    fn a_claim_outlasts_a_stop_and_a_replacement() {
        let claim: NameClaimRecord = serde_json::from_value(json!({
            "version": 1, "host": "h1", "network": "shop", "name": "db", "containers": [
                {"id": "old", "name": "db-1", "compose": ["shop", "db"]},
                {"id": "heir", "name": "db-1", "compose": ["shop", "db"]},
            ],
        }))
        .unwrap();

        for (listed, has_link, may_exist, expected) in [
            ("old db-1 running db", true, false, None),
            ("old db-1 exited db", false, false, None),
            ("old db-1 restarting db", false, false, None),
            ("old db-1 running db", false, false, Some(RunsWithoutName)),
            ("old db-1 created db", false, false, Some(RunsWithoutName)),
            ("old db-1 created db", true, false, None),
            ("new temporary created db", false, false, None),
            ("new db-1 created other", false, false, None),
            ("new db-1 running db", false, false, Some(RunsWithoutName)),
            ("heir db-1 created db", false, false, None),
            ("heir db-1 exited db", false, false, Some(Removed)),
            ("web web-1 exited web", true, false, Some(Removed)),
            ("web web-1 running web", false, true, None),
        ] {
            let other = parse_listed(listed);
            let container = &claim.containers[0];
            let verdict =
                find_reason_name_claim_is_unused(container, &claim, &[&other], has_link, || {
                    may_exist
                });
            assert_eq!(verdict, expected, "{listed}");
        }

        let of_podman = StatefulContainer {
            described_in: Some("/var/lib/containers/storage/overlay-containers".into()),
            ..claim.containers[0].clone()
        };
        let rebooted = parse_listed("old db-1 created db");
        assert_eq!(
            find_reason_name_claim_is_unused(&of_podman, &claim, &[&rebooted], false, || false),
            None
        );
    }
}
