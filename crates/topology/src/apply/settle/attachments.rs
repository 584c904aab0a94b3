//! Checks a file's attachments against their served networks, and their ports against all others.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::apply::assess::{self, by_target, pair};
use crate::apply::links::resolved;
use crate::apply::prune::Leaving;
use crate::apply::survey::Survey;
use netpipe_attach::attach::served;
use netpipe_attach::fabric_port::{self, may_share};
use netpipe_attach::publish;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_host::address;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::ServiceId;
use netpipe_spec::topology::{AttachmentItem, Problems};
use netpipe_spec::{Attachment, NetworkName, NetworkSpec, Topology};
use netpipe_tenants::ipam::network;
use netpipe_tenants::{access, services};

/// An attachment of the file, and its record.
struct Asked<'s> {
    item: &'s AttachmentItem,
    request: Attachment,
    record: Option<&'s AttachmentRecord>,
    /// The service that its ports belong to.
    service: Option<ServiceId>,
}

pub(super) fn check(survey: &Survey<'_>, leaving: &Leaving, problems: &mut Problems) -> Result<()> {
    let all = asked(survey, problems);
    let holders = holders(survey, leaving, &all)?;
    let (networks, coming) = (survey.future_networks(), coming(survey.topology));
    let mut earlier: Vec<&Asked<'_>> = Vec::new();
    for one in &all {
        let checked = in_network(survey.ctx, &one.request, &networks)
            .and_then(|()| refuse_twice(one, &earlier))
            .and_then(|()| refuse_held(survey, one, &holders, &coming));
        problems.sift(one.item.spot, &one.item.path, checked);
        earlier.extend((!one.request.publish.is_empty()).then_some(one));
    }
    Ok(())
}

/// In the order of the file. One whose link is missing fails with its target, and is left out here.
fn asked<'s>(survey: &'s Survey<'_>, problems: &mut Problems) -> Vec<Asked<'s>> {
    let (mut all, networks) = (Vec::new(), survey.future_networks());
    let tenant_of = |request: &Attachment| {
        let mut all = networks.iter();
        let (_, spec) = all.find(|(name, _)| Some(name) == request.network.as_ref())?;
        spec.tenant.clone()
    };
    for (target, items) in by_target(survey.topology) {
        let name = survey
            .ctx
            .place(&target, None)
            .map_or(target, |place| place.target);
        let records = survey.attachments.get(&name).map_or(&[][..], Vec::as_slice);
        let requests: Vec<_> = items.iter().map(|item| resolved(survey, item)).collect();
        let pairs = pair(survey, &requests, records);
        for ((request, at), item) in requests.into_iter().zip(pairs).zip(items) {
            let record = at.and_then(|at| records.get(at));
            match request {
                Ok(mut request) => {
                    if let Some(record) = record {
                        request.config.services = assess::wanted_services(survey, &request, record);
                    }
                    all.push(Asked {
                        item,
                        service: publish::service_of(&request, tenant_of(&request), None),
                        request,
                        record,
                    });
                }
                Err(error) if error.kind() == Kind::Usage => {
                    problems.add(item.spot, &item.path, error);
                }
                Err(_) => {}
            }
        }
    }
    all.sort_by_key(|one| one.item.spot);
    all
}

/// The attachments that keep their ports. One that the file makes anew has only those of the file.
fn holders(
    survey: &Survey<'_>,
    leaving: &Leaving,
    all: &[Asked<'_>],
) -> Result<Vec<AttachmentRecord>> {
    let is_remade = |one: &&Asked<'_>| {
        one.record
            .is_some_and(|it| assess::is_remade(survey, &one.request, it))
    };
    let remade: Vec<_> = all
        .iter()
        .filter(is_remade)
        .filter_map(|one| one.record)
        .collect();
    let mut holders = Vec::new();
    for record in survey.ctx.registry()?.published()? {
        let goes =
            leaving.detaches(&record.owner) || remade.iter().any(|one| one.owner == record.owner);
        // An attach frees what a crash or a removed container has left.
        if !goes && !record.is_unfinished() && !address::is_gone(survey.ctx, &record.owner)? {
            holders.push(record);
        }
    }
    Ok(holders)
}

/// The addresses that the file gives the host.
fn coming(topology: &Topology) -> BTreeSet<IpAddr> {
    let bridges = topology.bridges.iter().flat_map(|one| &one.addresses);
    let tunnels = topology.tunnels.iter().flat_map(|one| &one.spec.addresses);
    let links = bridges.copied().chain(tunnels.map(|address| address.ip));
    let specs = topology.networks.iter().map(|one| &one.request.spec);
    let gateways = specs
        .filter(|spec| spec.nat)
        .flat_map(|spec| &spec.gateways);
    links.map(|own| own.ip()).chain(gateways.copied()).collect()
}

fn in_network(
    ctx: &Context,
    request: &Attachment,
    networks: &[(NetworkName, NetworkSpec)],
) -> Result<()> {
    let name = match &request.network {
        _ if request.no_register => None,
        Some(name) => Some(name.clone()),
        None => network::of_request(networks, request, &request.link.name).ok(),
    };
    match networks
        .iter()
        .find(|(known, _)| Some(known) == name.as_ref())
    {
        // It has a mistake of its own.
        Some((_, spec)) if spec.is_served() && spec.gateways.is_empty() => Ok(()),
        found => {
            let network = found.map(|(name, spec)| (name, spec));
            served::foresee(request, network)?;
            access::admit::admit(ctx, &request.lists(), network)?;
            let own = Vec::from_iter(request.static_addresses().map(|address| address.ip));
            services::admit::foresee(ctx, &request.services, network, &own)
        }
    }
}

fn refuse_twice(asked: &Asked<'_>, earlier: &[&Asked<'_>]) -> Result<()> {
    for one in &asked.request.publish {
        for other in earlier {
            let theirs = other.request.publish.iter();
            let mut unshared = theirs
                .filter(|it| !may_share(one, asked.service.as_ref(), it, other.service.as_ref()));
            if let Some(port) = unshared.find_map(|it| it.clash(one)) {
                let (protocol, path) = (one.protocol, &other.item.path);
                return Err(Error::usage(format!(
                    "port {port}/{protocol} is published by {path} already"
                ))
                .hint("publish another port of the host"));
            }
        }
    }
    Ok(())
}

fn refuse_held(
    survey: &Survey<'_>,
    one: &Asked<'_>,
    holders: &[AttachmentRecord],
    coming: &BTreeSet<IpAddr>,
) -> Result<()> {
    let mut ports = one.request.publish.clone();
    let service = one.service.as_ref();
    fabric_port::check(&ports, service)?;
    let known = one.record.filter(|own| own.sharer() == one.service);
    ports.retain(|port| !known.is_some_and(|own| own.publish.contains(port)));
    let others = holders.iter();
    publish::refuse_held(
        survey.ctx,
        &ports,
        service,
        others.filter(|it| one.record.is_none_or(|own| own.owner != it.owner)),
    )?;
    let mut ports = fabric_port::refuse_elsewhere(survey.ctx, &ports, service)?;
    ports.retain(|port| port.address.is_none_or(|ip| !coming.contains(&ip)));
    publish::refuse_hosts(survey.ctx, &ports)
}
