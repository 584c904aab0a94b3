//! Finds the users of an object in the records.

use super::rules::{ObjectUsage, ObjectUser, RecordedUsers, SharedObject};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::owner;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::compose::ComposeRecord;
use netpipe_registry::docker::DockerNetwork;
use netpipe_registry::engine_records::EngineRecords;
use netpipe_registry::record::NetworkRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{LinkArg, NetworkName};

/// An object's record as it was read.
pub(crate) enum SharedRecord {
    Network(NetworkName, Box<NetworkRecord>),
    Bridge(Box<BridgeRecord>),
    Tunnel(Box<TunnelRecord>),
}

impl SharedRecord {
    pub(crate) fn find(ctx: &Context, object: &SharedObject) -> Result<Option<Self>> {
        let registry = ctx.registry()?;
        Ok(match object {
            SharedObject::Network(name) => {
                let record = registry.network_record(name)?;
                record.map(|record| Self::Network(name.clone(), Box::new(record)))
            }
            SharedObject::Bridge(name) => {
                let record = owner::of(ctx, name)?.filter(BridgeRecord::owns_bridge);
                record.map(Box::new).map(Self::Bridge)
            }
            SharedObject::Tunnel(name) => registry.tunnel(name)?.map(Box::new).map(Self::Tunnel),
        })
    }

    pub(crate) fn users(&self) -> RecordedUsers {
        let (owner, sharing) = match self {
            Self::Network(_, record) => (&record.topology, &record.sharing),
            Self::Bridge(record) => (&record.topology, &record.sharing),
            Self::Tunnel(record) => (&record.topology, &record.sharing),
        };
        let mut users = RecordedUsers {
            owner: owner.clone(),
            sharing: sharing.clone(),
        };
        if let Self::Network(_, record) = self {
            users.sharing.inherited |=
                record.compose || record.users == [NetworkRecord::LEFT] || record.is_declared();
        }
        users
    }
}

impl From<&ComposeRecord> for ObjectUser {
    fn from(record: &ComposeRecord) -> Self {
        Self::Provider {
            host: record.host.clone(),
            project: record.project.clone(),
            service: record.service.clone(),
        }
    }
}

/// Answers who uses objects. It reads the records of Compose and Docker at most once, and those of other hosts only
/// for a network.
pub struct UserQuery<'a> {
    ctx: &'a Context,
    of_this_host: Option<EngineRecords>,
    pub(crate) of_all_hosts: Option<EngineRecords>,
}

impl<'a> UserQuery<'a> {
    pub fn new(ctx: &'a Context) -> Self {
        Self {
            ctx,
            of_this_host: None,
            of_all_hosts: None,
        }
    }

    pub fn usage_of(&mut self, object: &SharedObject) -> Result<ObjectUsage> {
        self.usage_with(object, SharedRecord::find(self.ctx, object)?.as_ref())
    }

    pub(crate) fn usage_with(
        &mut self,
        object: &SharedObject,
        record: Option<&SharedRecord>,
    ) -> Result<ObjectUsage> {
        let ctx = self.ctx;
        let engines = self.read_engines(object)?;
        let mut usage = ObjectUsage {
            recorded: record.map(SharedRecord::users).unwrap_or_default(),
            ..ObjectUsage::default()
        };

        for service in &engines.services {
            if let Some((_, made)) = objects_of_service(service)
                .iter()
                .find(|(its, _)| its == object)
            {
                usage.is_created_by_engine |= made;
                usage
                    .engines
                    .extend((!service.leaving).then(|| service.into()));
            }
        }

        for docker in &engines.docker_networks {
            let is_user = match (object, record) {
                (_, Some(SharedRecord::Network(name, network))) => {
                    uses_network(docker, name, network)
                }
                (SharedObject::Network(_), _) => false,
                _ => links_of_docker_network(ctx, docker)?.contains(object),
            };
            usage.is_created_by_engine |= is_created_by(docker, object);
            if is_user && !docker.unfinished {
                usage.engines.push(ObjectUser::Driver(docker.id.clone()));
            }
        }

        if let Some(SharedRecord::Network(_, network)) = record {
            usage.is_created_by_engine |= !network.users.is_empty();
            let is_pool = |user: &str| {
                user != NetworkRecord::LEFT && DockerNetwork::key_of_user(user).is_none()
            };
            usage.engines.extend(
                network
                    .users
                    .iter()
                    .filter(|user| is_pool(user))
                    .cloned()
                    .map(ObjectUser::Pool),
            );
        }
        let name = match object {
            SharedObject::Network(name) => name.as_str(),
            SharedObject::Bridge(name) | SharedObject::Tunnel(name) => name.as_str(),
        };
        if engines.is_named_in_unreadable(name) {
            usage.engines.push(ObjectUser::Unreadable);
        }
        Ok(usage)
    }

    fn read_engines(&mut self, object: &SharedObject) -> Result<&EngineRecords> {
        let (known, host) = match object {
            SharedObject::Network(_) => (&mut self.of_all_hosts, None),
            _ => (&mut self.of_this_host, Some(self.ctx.host.as_str())),
        };
        Ok(match known {
            Some(records) => records,
            None => known.insert(self.ctx.registry()?.engine_records(host)?),
        })
    }
}

/// A Compose service's objects in the order of their removal, each with whether it was created for the service.
pub fn objects_of_service(record: &ComposeRecord) -> Vec<(SharedObject, bool)> {
    let tunnel = record
        .tunnel
        .iter()
        .map(|claim| (SharedObject::Tunnel(claim.name.clone()), claim.made));
    let network = record
        .network
        .iter()
        .map(|claim| (SharedObject::Network(claim.name.clone()), claim.made));
    let bridge = record
        .bridge
        .iter()
        .map(|claim| (SharedObject::Bridge(claim.name.clone()), claim.made));
    tunnel.chain(network).chain(bridge).collect()
}

/// The same for a Docker network.
pub fn objects_of_docker_network(
    ctx: &Context,
    docker: &DockerNetwork,
) -> Result<Vec<(SharedObject, bool)>> {
    let mut objects = links_of_docker_network(ctx, docker)?;
    for (name, network) in ctx.registry()?.each_network()? {
        if network.is_ok_and(|network| uses_network(docker, &name, &network)) {
            objects.push(SharedObject::Network(name));
        }
    }
    Ok(objects
        .iter()
        .map(|object| (object.clone(), is_created_by(docker, object)))
        .collect())
}

fn is_created_by(docker: &DockerNetwork, object: &SharedObject) -> bool {
    match object {
        SharedObject::Network(_) => false,
        SharedObject::Bridge(name) => docker.bridge.as_ref() == Some(name),
        SharedObject::Tunnel(name) => docker.tunnel.as_ref() == Some(name),
    }
}

fn links_of_docker_network(ctx: &Context, docker: &DockerNetwork) -> Result<Vec<SharedObject>> {
    let bridge = match docker.link() {
        Ok(LinkArg::Link(link)) => Some(link.name),
        Ok(LinkArg::Network(name)) if docker.declaration.is_none() => {
            let network = ctx.registry()?.network(&name)?;
            network
                .filter(|spec| !spec.is_served())
                .and_then(|spec| spec.bridge)
        }
        _ => None,
    };
    let tunnels = docker.tunnel.iter().chain(&docker.joined_tunnel).cloned();
    Ok(tunnels
        .map(SharedObject::Tunnel)
        .chain(bridge.map(SharedObject::Bridge))
        .collect())
}

fn uses_network(docker: &DockerNetwork, name: &NetworkName, network: &NetworkRecord) -> bool {
    if network.spec.is_served() {
        // netpipe gives Docker a copy of each such network, which must not keep the original alive.
        return docker.declared_name().as_ref() == Some(name)
            || network.users.contains(&docker.as_user());
    }
    if let Ok(LinkArg::Network(named)) = docker.link() {
        return named == *name;
    }
    if let Some(named) = docker.options().ok().and_then(|options| options.network) {
        return named == *name;
    }

    // A network that was registered for pools lists them itself.
    let has_subnet = docker
        .subnets
        .iter()
        .any(|subnet| network.spec.subnets.contains(subnet));
    docker.gives_addresses && has_subnet && network.users.is_empty()
}
