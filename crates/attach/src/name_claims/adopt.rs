//! Claims the names of containers that are attached already, as after an upgrade or a move into a
//! shared store, and settles names that two hosts have.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::claim_dns_names_or_withhold_taken_ones;
use super::engine_view::{EngineContainerListing, list_containers_by_engine};
use super::migrate;
use netpipe_base::Result;
use netpipe_containers::{EngineClient, ListedContainer};
use netpipe_context::Context;
use netpipe_spec::NetworkName;
use netpipe_spec::stateful::StatefulContainer;

/// Claims or withholds the names of all stateful containers of this host. `sockets` are the engines
/// that may be asked about volumes.
pub fn claim_names_of_attached_containers(ctx: &Context, sockets: &[PathBuf]) -> Result<()> {
    let registry = ctx.registry()?;
    let mut records = registry.attachments()?.records;
    records.retain(|record| {
        record.short_container_id().is_some()
            && !record.is_unfinished()
            && !record.awaits_engine_move()
    });
    if records.is_empty() && registry.networks()?.is_empty() {
        return Ok(());
    }

    let mut engines = list_containers_by_engine(ctx, sockets)?;
    for record in records {
        let mut claimed = record.clone();
        if claimed.stateful.is_none() {
            claimed.stateful = migrate::find_stateful_container(ctx, &mut engines, &record)?;
        }
        if claimed.stateful.is_none() {
            continue;
        }

        let _lock = ctx.lock_target(&record.owner.target)?;
        if registry.attachment(&record.owner)?.as_ref() != Some(&record) {
            continue;
        }
        claim_dns_names_or_withhold_taken_ones(ctx, &mut claimed, &record)?;
        if claimed != record {
            registry.update_attachment(&record, &claimed)?;
        }
    }

    engines.iter_mut().try_for_each(|engine| claim_stopped_container_names_once(ctx, engine))
}

/// A later pass would hand a stopped container the name of another host's that is merely down.
fn claim_stopped_container_names_once(
    ctx: &Context,
    engine: &mut EngineContainerListing,
) -> Result<()> {
    let EngineContainerListing { client, containers } = engine;
    let registry = ctx.registry()?;
    let socket = client.socket_path_on_host();
    let fabric = ctx.membership.as_ref().map(|member| member.fabric.id);
    if !containers.iter().any(|listed| listed.has_volume)
        || registry.has_claimed_stopped_container_names(&socket, fabric)?
    {
        return Ok(());
    }
    let Some(networks) = map_engine_networks_to_registered(ctx, client)? else {
        return Ok(());
    };

    for stopped in containers.iter().filter(|listed| listed.state == "exited") {
        if let Some(stateful) = client.find_stateful(&stopped.to_container(), &ctx.interrupt)? {
            claim_dns_names_of_stopped_container(ctx, stopped, &stateful, &networks)?;
        }
    }
    registry.record_stopped_container_names_claimed(&socket, fabric)
}

/// Maps the names of an engine's networks to the registered networks behind them. Returns `None` if
/// Podman does not list its networks.
fn map_engine_networks_to_registered(
    ctx: &Context,
    client: &mut EngineClient,
) -> Result<Option<BTreeMap<String, NetworkName>>> {
    if let Some(networks) = client.list_docker_networks(None, &ctx.interrupt)? {
        let pairs = networks
            .into_iter()
            .filter_map(|listed| Some((listed.name, listed.registered_network?.parse().ok()?)));
        return Ok(Some(pairs.collect()));
    }

    let names = client.list_networks_using_plugin(&ctx.interrupt);
    let to_pair = |name: String| name.parse().ok().map(|network| (name, network));
    Ok(names.map(|names| names.into_iter().filter_map(to_pair).collect()))
}

/// Claims the name and the Compose service of a container that was stopped before its host made
/// claims. Its links in the engine's networks have no records then.
fn claim_dns_names_of_stopped_container(
    ctx: &Context,
    stopped: &ListedContainer,
    stateful: &StatefulContainer,
    networks: &BTreeMap<String, NetworkName>,
) -> Result<()> {
    let service = stateful.compose.iter().map(|(_, service)| service.as_str());
    let names = Vec::from_iter(service.chain([&*stateful.name]).map(str::to_ascii_lowercase));
    let registry = ctx.registry()?;

    for endpoint in &stopped.endpoints {
        let Some(network) = networks.get(&endpoint.network) else {
            continue;
        };
        if registry.network_record(network)?.is_none() {
            continue;
        }
        let claims = registry.list_dns_name_claims_in_network(network)?;
        let members = registry.list_network_attachments_on_all_hosts(network)?;
        let mut free_names = names.clone();
        free_names.dedup();
        free_names.retain(|name| {
            claims.iter().all(|claim| claim.name != *name)
                && members.iter().all(|member| !member.dns_names().contains(name))
        });
        if !free_names.is_empty() {
            registry.update_dns_name_claims_in_store(network, &free_names, |containers| {
                if containers.is_empty() {
                    containers.push(stateful.clone());
                }
            })?;
        }
    }
    Ok(())
}
