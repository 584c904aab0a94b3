//! Finds out who uses a network, bridge or tunnel, so that it is not removed too early.
//!
//! Topologies, commands and address pools are in the object's own record, but Compose services and
//! Docker networks only in theirs. A user that is just being removed no longer counts. An
//! unreadable record that mentions the object's name does, to be safe.

use super::ownership::{ObjectUsage, ObjectUser, RecordedObjectUsers, SharedObjectName};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::bridge_record;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::engine_records::ContainerEngineRecords;
use netpipe_registry::record::NetworkRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{LinkArg, NetworkName};

pub(crate) enum SharedObjectRecord {
    Network(NetworkName, Box<NetworkRecord>),
    Bridge(Box<BridgeRecord>),
    Tunnel(Box<TunnelRecord>),
}

impl SharedObjectRecord {
    pub(crate) fn find(ctx: &Context, object: &SharedObjectName) -> Result<Option<Self>> {
        let registry = ctx.registry()?;
        Ok(match object {
            SharedObjectName::Network(name) => {
                let record = registry.network_record(name)?;
                record.map(|record| Self::Network(name.clone(), Box::new(record)))
            }
            SharedObjectName::Bridge(name) => {
                // Ignore a record that only describes the VLANs of the bridge's ports.
                let record = bridge_record::find(ctx, name)?
                    .filter(BridgeRecord::has_bridge_config_or_topology);
                record.map(Box::new).map(Self::Bridge)
            }
            SharedObjectName::Tunnel(name) => {
                registry.tunnel(name)?.map(Box::new).map(Self::Tunnel)
            }
        })
    }

    pub(crate) fn recorded_users(&self) -> RecordedObjectUsers {
        let (owner, sharing) = match self {
            Self::Network(_, record) => (&record.topology, &record.sharing),
            Self::Bridge(record) => (&record.topology, &record.sharing),
            Self::Tunnel(record) => (&record.topology, &record.sharing),
        };

        let mut users = RecordedObjectUsers { owner: owner.clone(), sharing: sharing.clone() };
        if let Self::Network(_, record) = self {
            // Two other things also mean that the network goes with its last user: the placeholder
            // that remains after Docker has released its address pools, and a declaration by a
            // Docker network.
            let is_temporary =
                record.users == [NetworkRecord::PLACEHOLDER_USER] || record.is_declared_by_docker();
            if is_temporary {
                users.sharing.inherited = true;
            }
        }
        users
    }
}

impl From<&ComposeServiceRecord> for ObjectUser {
    fn from(record: &ComposeServiceRecord) -> Self {
        Self::Provider {
            host: record.host.clone(),
            project: record.project.clone(),
            service: record.service.clone(),
        }
    }
}

/// Finds out who uses an object. Caches the Compose and Docker records that it reads, and reads the
/// records of other hosts only for a network.
pub struct ObjectUsageReader<'a> {
    ctx: &'a Context,
    local_records: Option<ContainerEngineRecords>,
    pub(crate) all_hosts_records: Option<ContainerEngineRecords>,
}

impl<'a> ObjectUsageReader<'a> {
    pub fn new(ctx: &'a Context) -> Self {
        Self { ctx, local_records: None, all_hosts_records: None }
    }

    pub fn read_usage(&mut self, object: &SharedObjectName) -> Result<ObjectUsage> {
        self.read_usage_for_record(object, SharedObjectRecord::find(self.ctx, object)?.as_ref())
    }

    /// A `record` of `None` means that the object has no record.
    pub(crate) fn read_usage_for_record(
        &mut self,
        object: &SharedObjectName,
        record: Option<&SharedObjectRecord>,
    ) -> Result<ObjectUsage> {
        let ctx = self.ctx;
        let engine_records = self.read_engine_records(object)?;
        let mut usage = ObjectUsage {
            recorded: record.map_or_default(SharedObjectRecord::recorded_users),
            ..ObjectUsage::default()
        };

        collect_compose_services_using_object(&mut usage, &engine_records.services, object);
        collect_docker_networks_using_object(
            ctx,
            &mut usage,
            &engine_records.docker_networks,
            object,
            record,
        )?;
        if let Some(SharedObjectRecord::Network(_, network)) = record {
            collect_ipam_pools_using_network(&mut usage, network);
        }
        if engine_records.unreadable_records_mention(object_name(object)) {
            usage.engines.push(ObjectUser::Unreadable);
        }
        Ok(usage)
    }

    /// Returns the Compose and Docker records that may refer to `object`, and reads them on first
    /// use.
    fn read_engine_records(
        &mut self,
        object: &SharedObjectName,
    ) -> Result<&ContainerEngineRecords> {
        // For a network, the host `None` selects the records of all hosts.
        let (cached, host) = match object {
            SharedObjectName::Network(_) => (&mut self.all_hosts_records, None),
            _ => (&mut self.local_records, Some(self.ctx.host.as_str())),
        };
        Ok(match cached {
            Some(records) => records,
            None => cached.insert(self.ctx.registry()?.engine_records(host)?),
        })
    }
}

fn object_name(object: &SharedObjectName) -> &str {
    match object {
        SharedObjectName::Network(name) => name.as_str(),
        SharedObjectName::Bridge(name) | SharedObjectName::Tunnel(name) => name.as_str(),
    }
}

fn collect_docker_networks_using_object(
    ctx: &Context,
    usage: &mut ObjectUsage,
    docker_networks: &[DockerNetworkRecord],
    object: &SharedObjectName,
    record: Option<&SharedObjectRecord>,
) -> Result<()> {
    for docker_network in docker_networks {
        if is_created_by_docker_network(docker_network, object) {
            usage.is_created_by_engine = true;
        }
        // An `unfinished` Docker network is just being created or removed, and does not count as a
        // user.
        if docker_network_uses_object(ctx, docker_network, object, record)?
            && !docker_network.unfinished
        {
            usage.engines.push(ObjectUser::Driver(docker_network.id.clone()));
        }
    }
    Ok(())
}

/// Returns whether `docker_network` uses `object`. A netpipe network without a `record` has no
/// users.
fn docker_network_uses_object(
    ctx: &Context,
    docker_network: &DockerNetworkRecord,
    object: &SharedObjectName,
    record: Option<&SharedObjectRecord>,
) -> Result<bool> {
    if let Some(SharedObjectRecord::Network(name, network)) = record {
        return Ok(docker_network_uses_netpipe_network(docker_network, name, network));
    }
    if matches!(object, SharedObjectName::Network(_)) {
        return Ok(false);
    }
    Ok(links_of_docker_network(ctx, docker_network)?.contains(object))
}

/// Adds the Compose services that use `object` to `usage`, except those that have been taken down.
/// Notes whether one of them has created the object.
fn collect_compose_services_using_object(
    usage: &mut ObjectUsage,
    services: &[ComposeServiceRecord],
    object: &SharedObjectName,
) {
    for service in services {
        let claims = network_objects_of_compose_service(service);
        let Some((_, is_creator)) = claims.iter().find(|(claimed, _)| claimed == object) else {
            continue;
        };
        if *is_creator {
            usage.is_created_by_engine = true;
        }
        if !service.leaving {
            usage.engines.push(service.into());
        }
    }
}

fn collect_ipam_pools_using_network(usage: &mut ObjectUsage, network: &NetworkRecord) {
    for user in &network.users {
        // Only a network that was created for an engine lists users.
        usage.is_created_by_engine = true;
        // The list also has entries that are not pools: the placeholder that remains after the last
        // pool, and the Docker networks that declared the network, which `collect_docker_networks_using_object` counts.
        let is_pool = user != NetworkRecord::PLACEHOLDER_USER
            && DockerNetworkRecord::user_id_to_docker_network_key(user).is_none();
        if is_pool {
            usage.engines.push(ObjectUser::Pool(user.clone()));
        }
    }
}

/// Returns a Compose service's objects in the order of their removal, each with whether it was
/// created for the service.
pub fn network_objects_of_compose_service(
    record: &ComposeServiceRecord,
) -> Vec<(SharedObjectName, bool)> {
    let mut objects = Vec::new();
    if let Some(claim) = &record.tunnel {
        objects.push((SharedObjectName::Tunnel(claim.name.clone()), claim.created));
    }
    if let Some(claim) = &record.network {
        objects.push((SharedObjectName::Network(claim.name.clone()), claim.created));
    }
    if let Some(claim) = &record.bridge {
        objects.push((SharedObjectName::Bridge(claim.name.clone()), claim.created));
    }
    objects
}

/// Returns the tunnels, bridge and networks that a Docker network uses, each with whether it was
/// created for the Docker network. That flag is always false for a network.
pub fn links_and_networks_of_docker_network(
    ctx: &Context,
    docker_network: &DockerNetworkRecord,
) -> Result<Vec<(SharedObjectName, bool)>> {
    let mut objects = links_of_docker_network(ctx, docker_network)?;
    for (name, network) in ctx.registry()?.list_networks_with_decode_errors()? {
        if network.is_ok_and(|network| {
            docker_network_uses_netpipe_network(docker_network, &name, &network)
        }) {
            objects.push(SharedObjectName::Network(name));
        }
    }
    Ok(objects
        .iter()
        .map(|object| (object.clone(), is_created_by_docker_network(docker_network, object)))
        .collect())
}

fn is_created_by_docker_network(
    docker_network: &DockerNetworkRecord,
    object: &SharedObjectName,
) -> bool {
    // The fields `bridge` and `tunnel` are set for links that were created for the Docker network.
    match object {
        SharedObjectName::Network(_) => false,
        SharedObjectName::Bridge(name) => docker_network.bridge.as_ref() == Some(name),
        SharedObjectName::Tunnel(name) => docker_network.tunnel.as_ref() == Some(name),
    }
}

/// Returns the tunnels and the host's link that a Docker network uses. The link is listed as a
/// bridge, whatever its kind.
fn links_of_docker_network(
    ctx: &Context,
    docker_network: &DockerNetworkRecord,
) -> Result<Vec<SharedObjectName>> {
    // The Docker network's LINK argument names either a link of the host, or a netpipe network.
    let bridge = match docker_network.link_arg() {
        _ if docker_network.is_unmanaged_mirror() => None,
        Ok(LinkArg::Link(link)) => Some(link.name),
        // A Docker network that refers to an unmanaged network uses that network's bridge. A
        // `declaration` would mean that it declares a tenant's network instead.
        Ok(LinkArg::Network(name)) if docker_network.declaration.is_none() => {
            let network = ctx.registry()?.network(&name)?;
            network.filter(|spec| !spec.is_managed()).and_then(|spec| spec.bridge)
        }
        _ => None,
    };

    // `tunnel` was created for the Docker network, and `joined_tunnel` existed before.
    let tunnels = docker_network.tunnel.iter().chain(&docker_network.joined_tunnel).cloned();
    Ok(tunnels.map(SharedObjectName::Tunnel).chain(bridge.map(SharedObjectName::Bridge)).collect())
}

fn docker_network_uses_netpipe_network(
    docker_network: &DockerNetworkRecord,
    name: &NetworkName,
    network: &NetworkRecord,
) -> bool {
    if network.spec.is_managed() || docker_network.is_unmanaged_mirror() {
        // netpipe may have created the Docker network itself, and `network del` must still succeed
        // then. So count only a Docker network whose own creation or options asked for this network.
        return docker_network.tenant_network_name().as_ref() == Some(name)
            || network.users.contains(&docker_network.id_in_network_user_list());
    }

    if let Ok(LinkArg::Network(referenced_name)) = docker_network.link_arg() {
        return referenced_name == *name;
    }
    if let Some(referenced_name) =
        docker_network.link_config().ok().and_then(|options| options.network)
    {
        return referenced_name == *name;
    }

    // As a last resort, match by subnet, if netpipe allocates the Docker network's addresses
    // (`gives_addresses`). Skip that if the network lists its users, because any address pools that
    // use it are then already in the list.
    let has_subnet =
        docker_network.subnets.iter().any(|subnet| network.spec.subnets.contains(subnet));
    docker_network.gives_addresses && has_subnet && network.users.is_empty()
}
