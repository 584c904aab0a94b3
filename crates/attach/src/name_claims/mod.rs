//! Keeps a DNS name from leading to stateful containers on two hosts.
//!
//! A host claims a name before any record has it. A container that cannot get a name is refused, or
//! goes without that name if it runs already. `release` ends the claims.

mod adopt;
mod engine_view;
mod migrate;
pub mod release;

pub use adopt::claim_names_of_attached_containers;
pub use engine_view::list_default_engine_sockets;

use std::collections::BTreeSet;

use netpipe_base::{Error, Result, quote_word};
use netpipe_containers::{StartingContainer, engine_socket};
use netpipe_context::Context;

use netpipe_registry::host_removal::host_del_hint;
use netpipe_registry::name_claim::NameClaimRecord;
use netpipe_registry::record::{AttachmentRecord, ContainerDnsSettings};
use netpipe_spec::labels::REPLICAS_LABEL;
use netpipe_spec::stateful::StatefulContainer;
use netpipe_spec::{DnsAlias, NetworkName, escape_and_truncate};

/// A name that a container with volumes has on another host.
struct TakenName {
    name: String,
    host: String,
    container: String,
}

/// The claims that were added for new links. Dropping the value keeps them.
#[derive(Default)]
#[must_use]
pub struct AddedNameClaims(Vec<(NetworkName, Vec<String>, String)>);

impl AddedNameClaims {
    /// Takes back the claims of all containers but those that were `attached`.
    pub fn roll_back_claims_unless_attached<'a>(
        mut self,
        ctx: &Context,
        attached: impl Iterator<Item = &'a AttachmentRecord>,
    ) {
        for container in attached.filter_map(|record| record.stateful.as_ref()) {
            self.0.retain(|(.., id)| *id != container.id);
        }
        self.roll_back(ctx);
    }

    /// Takes the claims back, after the link could not be created.
    pub fn roll_back(&self, ctx: &Context) {
        for (network, names, id) in &self.0 {
            if let Err(error) = release::release_names(ctx, network, names, id) {
                ctx.warn(format!("its names stay reserved until `netpipe gc`: {error}"));
            }
        }
    }
}

/// The names that one link of a stateful container needs.
struct NameRequest<'a> {
    ctx: &'a Context,
    network: &'a NetworkName,
    container: &'a StatefulContainer,
    names: BTreeSet<String>,
    /// The names that the link has had until now. They need no answer from the store.
    previous_names: BTreeSet<String>,
}

impl<'a> NameRequest<'a> {
    /// Returns `None` if the link needs no claim.
    fn new(
        ctx: &'a Context,
        record: &'a AttachmentRecord,
        previous: Option<&AttachmentRecord>,
    ) -> Option<Self> {
        let container = record.stateful.as_deref()?;
        let network = record.network.as_ref()?;
        let names = record.stateful_dns_names_to_claim();
        let previous = previous.filter(|previous| previous.network == record.network);
        let previous_names = previous.map(AttachmentRecord::dns_names_except_withheld);
        (ctx.records.is_shared() && !names.is_empty()).then(|| Self {
            ctx,
            network,
            container,
            names,
            previous_names: previous_names.unwrap_or_default(),
        })
    }

    /// Returns the names for which another host's claim comes first in `claims`.
    fn find_names_claimed_by_other_hosts(&self, claims: &[NameClaimRecord]) -> Vec<TakenName> {
        let first_claims =
            self.names.iter().filter_map(|name| claims.iter().find(|claim| claim.name == *name));
        first_claims
            .filter(|claim| claim.host != self.ctx.host)
            .map(|claim| TakenName {
                name: claim.name.clone(),
                host: claim.host.clone(),
                container: String::from_iter(claim.containers.last().map(|last| &*last.name)),
            })
            .collect()
    }

    /// Returns the names that other hosts have. Fails for a new name while the store is unreachable,
    /// because the local copy has no claims of other hosts.
    fn find_names_taken_by_other_hosts(
        &self,
        claims: &[NameClaimRecord],
    ) -> Result<Vec<TakenName>> {
        let mut new_names = self.names.difference(&self.previous_names);
        if new_names.any(|name| claims.iter().all(|claim| claim.name != *name))
            && let Some(outage) = self.ctx.records.outage_error()
        {
            return Err(outage);
        }
        Ok(self.find_names_claimed_by_other_hosts(claims))
    }

    /// Adds the container to this host's claims, and returns the claims that lacked it. The caller
    /// must check the returned names: another host may have been quicker with those.
    fn write_claims(
        &self,
        claims: &[NameClaimRecord],
    ) -> Result<(AddedNameClaims, Vec<TakenName>)> {
        let is_same = |other: &StatefulContainer| other.id == self.container.id;
        let has_container = |name: &String| {
            claims.iter().any(|claim| {
                claim.host == self.ctx.host
                    && claim.name == *name
                    && claim.containers.iter().any(is_same)
            })
        };
        let mut missing = Vec::from_iter(self.names.iter().cloned());
        missing.retain(|name| !has_container(name));
        if missing.is_empty() {
            return Ok((AddedNameClaims::default(), Vec::new()));
        }

        let registry = self.ctx.registry()?;
        registry.update_dns_name_claims_in_store(self.network, &missing, |containers| {
            if !containers.iter().any(is_same) {
                containers.push(self.container.clone());
            }
        })?;
        let id = self.container.id.clone();
        let added = AddedNameClaims(vec![(self.network.clone(), missing, id)]);
        let claims = registry
            .list_dns_name_claims_in_network(self.network)
            .inspect_err(|_| added.roll_back(self.ctx))?;
        Ok((added, self.find_names_claimed_by_other_hosts(&claims)))
    }

    /// Claims all the names, or none.
    fn claim_all_dns_names_or_fail(
        &self,
        starting: Option<&StartingContainer>,
    ) -> Result<AddedNameClaims> {
        let claims = self.ctx.registry()?.list_dns_name_claims_in_network(self.network)?;
        let mut taken = self.find_names_taken_by_other_hosts(&claims)?;
        let mut added = AddedNameClaims::default();
        if taken.is_empty() {
            (added, taken) = self.write_claims(&claims)?;
        }
        let Some(error) = self.build_dns_name_in_use_error(&taken) else {
            return Ok(added);
        };

        added.roll_back(self.ctx);
        // A container that has never run must not keep the names in its other networks either.
        if starting.is_some_and(|starting| starting.is_new) {
            release::release_all_names(self.ctx, &self.container.id)?;
        }
        Err(error)
    }

    fn build_dns_name_in_use_error(&self, taken: &[TakenName]) -> Option<Error> {
        // The shortest name is most likely the one that clients use.
        let taken = taken.iter().min_by_key(|taken| taken.name.len())?;
        let [name, host, container] =
            [&taken.name, &taken.host, &taken.container].map(|text| escape_and_truncate(text));
        let message = format!(
            "the name `{name}` in network `{}` is already in use by container `{container}` on host \
             `{host}`, and each container has its own volumes",
            self.network
        );

        let error = Error::conflict(message)
            .with_hint("to start only the services that you name, pass --no-deps to Compose")
            .with_hint(format!("if these are replicas, give them the label {REPLICAS_LABEL}=true"))
            .with_hint(format!(
                "to move it here, copy its data, and remove {} on `{host}`",
                quote_word(&container)
            ));
        let agents = self.ctx.records.kv();
        let agents = agents.and_then(netpipe_registry::host::list_running_agents);
        Some(match agents {
            Ok(agents) if !agents.contains_key(&taken.host) => {
                error.with_hint(host_del_hint(&taken.host))
            }
            _ => error,
        })
    }
}

/// Claims the names of records that are about to be written, each with the record that it replaces.
///
/// # Errors
/// A conflict if another host has one of the names. Nothing is claimed then.
pub fn claim_names<'a>(
    ctx: &Context,
    records: impl IntoIterator<Item = (&'a AttachmentRecord, Option<&'a AttachmentRecord>)>,
) -> Result<AddedNameClaims> {
    let starting = ctx.origin.starting_container().map(|starting| &**starting);
    let mut all_added = AddedNameClaims::default();
    for (record, previous) in records {
        if let Some(request) = NameRequest::new(ctx, record, previous) {
            let added = request
                .claim_all_dns_names_or_fail(starting)
                .inspect_err(|_| all_added.roll_back(ctx))?;
            all_added.0.extend(added.0);
        }
    }
    Ok(all_added)
}

/// Fails as [`claim_names`] would for a new attachment, and changes nothing.
pub fn check_names_are_free(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let Some(request) = NameRequest::new(ctx, record, None) else {
        return Ok(());
    };
    let taken = request.find_names_taken_by_other_hosts(
        &ctx.registry()?.list_dns_name_claims_in_network(request.network)?,
    )?;
    request.build_dns_name_in_use_error(&taken).map_or(Ok(()), Err)
}

/// Claims the names of a container that is joining a Docker network, before `record` has them.
/// `list_names` returns the container's short ID first.
pub fn claim_dns_names_at_docker_join(
    ctx: &Context,
    record: &AttachmentRecord,
    starting: &StartingContainer,
    list_names: impl FnOnce() -> Vec<DnsAlias>,
) -> Result<()> {
    let stateful = starting.container.describe_container_if_stateful();
    let Some(mut container) = stateful.filter(|_| ctx.records.is_shared()) else {
        return Ok(());
    };
    let socket = engine_socket::find(ctx.engine.as_deref()).ok();
    container.engine = socket.map(|socket| socket.display().to_string());

    let named_record = AttachmentRecord {
        stateful: Some(container),
        dns: Some(Box::new(ContainerDnsSettings {
            names: list_names(),
            ..ContainerDnsSettings::default()
        })),
        ..record.clone()
    };
    match NameRequest::new(ctx, &named_record, None) {
        Some(request) => request.claim_all_dns_names_or_fail(Some(starting)).map(drop),
        None => Ok(()),
    }
}

/// Claims the names of a container that can no longer be refused, and adds those that another host
/// has to `record.withheld_names`. The caller writes the record in place of `previous`.
pub fn claim_dns_names_or_withhold_taken_ones(
    ctx: &Context,
    record: &mut AttachmentRecord,
    previous: &AttachmentRecord,
) -> Result<()> {
    // Each round withholds at least one name, or is the last.
    while let Some(request) = NameRequest::new(ctx, record, Some(previous)) {
        let claims = ctx.registry()?.list_dns_name_claims_in_network(request.network)?;
        let mut taken = request.find_names_taken_by_other_hosts(&claims)?;
        if taken.is_empty() {
            (_, taken) = request.write_claims(&claims)?;
        }
        let Some(reason) = request.build_dns_name_in_use_error(&taken) else {
            break;
        };

        let name = escape_and_truncate(&request.container.name);
        ctx.warn(format!("container `{name}` lacks a DNS name: {reason}"));
        let names = Vec::from_iter(taken.into_iter().map(|taken| taken.name));
        release::release_names(ctx, request.network, &names, &request.container.id)?;
        record.withheld_names.extend(names);
    }
    Ok(())
}
