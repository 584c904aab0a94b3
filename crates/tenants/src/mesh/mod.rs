//! Reads the *mesh*: what this host needs to know about its fabric's other hosts, and about their
//! containers and services.
//!
//! Containers must stay connected when the store fails. The mesh then comes from the agent's cache,
//! or else from the copy in the state directory, and is marked as not current.

pub mod blocked_addresses;
pub mod member;
pub mod model;
pub mod port_claims;
pub mod restore_pending;
pub mod services;
pub mod unreachable_hosts;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use member::AccessListIdentity;
use model::{Mesh, remote_host_of_address};
use netpipe_base::{Result, unix_now_secs};
use netpipe_context::Context;
use netpipe_context::records::membership::FabricFileName;
use netpipe_context::records::removed_hosts;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::{AddressRecord, NetworkRecord, decode, encode};
use netpipe_registry::restore_record::RestoreRecord;
use netpipe_registry::service::ServiceCatalog;
use netpipe_registry::{attachment_list, host, keys};
use netpipe_spec::{NetworkName, TenantName};
use netpipe_store::{CacheContents, KeyValue, Kv, KvCache};
use restore_pending::{HostsPendingRepublish, MeshStateFileContents};
use services::MeshServices;

pub struct MeshSnapshot {
    pub mesh: Mesh,
    /// False if the data about the other hosts and their containers may be stale. Callers then add
    /// missing routes to other hosts, but never replace or delete routes.
    pub is_current: bool,
}

/// Returns the fabric's hosts and, for each remote container address in `networks`, the host that
/// has it. Reads the store or, during an outage, the agent's last copy.
pub fn read_hosts_and_container_locations(
    ctx: &Context,
    networks: &[&NetworkName],
) -> Result<MeshSnapshot> {
    read_from_store_or_cache(ctx, MeshPart::Locations(networks))
}

/// Returns all hosts, and the access list names of the other hosts' containers.
pub(crate) fn read_hosts_and_container_names(ctx: &Context) -> Result<MeshSnapshot> {
    read_from_store_or_cache(ctx, MeshPart::Members)
}

/// Returns the fabric's hosts, the services, and the services' backends on other hosts. Also works
/// on a host that is in no fabric.
///
/// If the store lacks this host, as after a wipe, takes the services from the copy in the state
/// directory.
pub fn read_hosts_services_and_backends(ctx: &Context) -> Result<MeshSnapshot> {
    let mut snapshot = read_from_store_or_cache(ctx, MeshPart::Services)?;
    // A host that is in no fabric has no other hosts, and so no remote backends. Its snapshot is
    // current whenever its store responds.
    if ctx.local_fabric_overlay_config().is_none() {
        snapshot.mesh.services.backends.clear();
        snapshot.is_current = !ctx.records.is_offline();
    } else if !mesh_contains_host(&snapshot.mesh, &ctx.host)
        && let Some(saved) = read_saved_mesh(&ctx.state_dir)
    {
        snapshot.mesh.services = saved.services;
    }
    Ok(snapshot)
}

/// Returns the fabric's hosts as the store has them or, during an outage, as the agent last saw
/// them.
pub fn read_fabric_hosts(ctx: &Context) -> Result<FabricHosts> {
    let kv = ctx.records.kv()?;
    if ctx.records.is_offline() {
        // The empty list of networks asks for no container addresses, just for the hosts.
        Ok(read_hosts_and_container_locations(ctx, &[])?.mesh.hosts)
    } else {
        FabricHosts::read(kv)
    }
}

/// The part of the mesh that is read besides the hosts.
#[derive(Clone, Copy)]
enum MeshPart<'a> {
    /// The host of each container address in these networks.
    Locations(&'a [&'a NetworkName]),
    /// The names by which access lists refer to the other hosts' containers.
    Members,
    Services,
}

fn read_from_store_or_cache(ctx: &Context, part: MeshPart<'_>) -> Result<MeshSnapshot> {
    let kv = ctx.records.kv()?;
    if ctx.records.is_offline() {
        let with_members = matches!(part, MeshPart::Members);
        return Ok(MeshSnapshot {
            mesh: read_mesh_during_outage(ctx, with_members),
            is_current: false,
        });
    }

    let fabric_entries = kv.get_prefix(&keys::fabric_prefix())?;
    let mut mesh = Mesh {
        hosts: FabricHosts::from_key_values(
            fabric_entries.iter().map(|entry| (&entry.key[..], &entry.value)),
        ),
        ..Mesh::default()
    };
    // After a restore of the store, find the hosts that have yet to rewrite their records, and do
    // so before reading the rest. A host with a running agent has republished its records, so
    // whatever is read afterwards is complete for that host.
    let awaited = find_hosts_pending_republish(ctx, kv, &fabric_entries, &mesh.hosts)?;
    read_mesh_part_from_store(&mut mesh, part, kv, &ctx.host)?;

    // A store that lacks this host was wiped or restored. Treat it as stale, so that no route to
    // another host is deleted.
    let is_current = mesh_contains_host(&mesh, &ctx.host);
    let mesh =
        merge_pending_hosts_and_filter_mesh(mesh, awaited.as_ref(), &ctx.state_dir, &ctx.host);
    Ok(MeshSnapshot { mesh, is_current })
}

/// Returns the hosts that have not rewritten their records since the store was restored from a
/// backup, or `None` if `fabric_entries` show that the store was never restored.
fn find_hosts_pending_republish(
    ctx: &Context,
    kv: &dyn Kv,
    fabric_entries: &[KeyValue],
    stored_hosts: &FabricHosts,
) -> Result<Option<HostsPendingRepublish>> {
    // A restore leaves a record of itself in the store.
    let restore_key = keys::last_restore_key();
    let restore_entry = fabric_entries.iter().find(|entry| entry.key == restore_key);
    let Some(restore) = restore_entry.and_then(RestoreRecord::from_key_value) else {
        return Ok(None);
    };

    let mut awaited = HostsPendingRepublish::read(&ctx.state_dir, &restore);
    if !awaited.is_empty() {
        let agents = host::list_running_agents(kv)?;
        let has_republished = |name: &str| name == ctx.host || agents.contains_key(name);
        awaited.stop_waiting_for_resolved_hosts(stored_hosts, has_republished, unix_now_secs());
    }
    Ok(Some(awaited))
}

fn read_mesh_part_from_store(
    mesh: &mut Mesh,
    part: MeshPart<'_>,
    kv: &dyn Kv,
    own_host: &str,
) -> Result<()> {
    match part {
        MeshPart::Locations(networks) => {
            for &name in networks {
                let entries = kv.get_prefix(&keys::network_addresses_key_prefix(name))?;
                let pairs = entries.iter().map(|entry| (&entry.key[..], &entry.value));
                let locations = decode_address_locations(own_host, pairs);
                mesh.locations.insert(name.clone(), locations);
            }
        }
        MeshPart::Members => {
            let entries = kv.get_prefix(&keys::all_attachments_prefix())?;
            let pairs = entries.iter().map(|entry| (&entry.key[..], &entry.value));
            let read_address_record = |key: &[u8]| decode(key, &kv.get(key).ok()??.value).ok();
            mesh.members =
                decode_remote_attachment_names_by_ip(own_host, pairs, read_address_record);
        }
        MeshPart::Services => mesh.services = MeshServices::from_catalog(ServiceCatalog::read(kv)?),
    }
    Ok(())
}

/// Returns the mesh from the agent's cache or, without a filled cache, from the state directory.
fn read_mesh_during_outage(ctx: &Context, with_members: bool) -> Mesh {
    match ctx.records.config().cache.as_ref() {
        Some(cache) if cache.has_finished_initial_load() => {
            // Copy the entries while the cache is locked, and decode them afterwards.
            let copied = cache.with_read_locked_contents(|contents| {
                UndecodedMesh::copy_from_cache(contents, &ctx.state_dir, &ctx.host, with_members)
            });
            let (decoded, _) = copied.decode(cache, &ctx.state_dir, &ctx.host);
            decoded.mesh
        }
        _ => read_saved_mesh(&ctx.state_dir).unwrap_or_default(),
    }
}

/// Completes a mesh that was just decoded. Adds what this host has saved about the `awaited` hosts,
/// whose records a restored store still lacks. Then drops the removed hosts and this host's own
/// containers.
fn merge_pending_hosts_and_filter_mesh(
    mut mesh: Mesh,
    awaited: Option<&HostsPendingRepublish>,
    state_dir: &Path,
    own_host: &str,
) -> Mesh {
    if let Some(awaited) = awaited {
        awaited.merge_into_mesh(&mut mesh);
    }
    drop_removed_hosts(&mut mesh, state_dir, own_host);
    remove_local_containers_from_mesh(&mut mesh, own_host);
    mesh
}

/// Drops the hosts that were removed from the fabric, and all backends without a host. A store that
/// was restored from a backup, or from a Raft member that was offline, may still list them.
fn drop_removed_hosts(mesh: &mut Mesh, state_dir: &Path, own_host: &str) {
    // This host's own file of removed hosts lists them by the digest of their key.
    let removed_by_key = removed_hosts::read_removed_hosts_file(state_dir).unwrap_or_default().0;
    let FabricHosts(hosts) = &mut mesh.hosts;
    hosts.retain(|name, (node, _)| name == own_host || !removed_by_key.contains_key(&node.key));
    let backends = &mut mesh.services.backends;
    backends.retain(|backend| hosts.contains_key(&backend.owner.host));
}

fn remove_local_containers_from_mesh(mesh: &mut Mesh, own_host: &str) {
    for locations in mesh.locations.values_mut() {
        locations.retain(|_, host| host != own_host);
    }
    for members in mesh.members.values_mut() {
        members.retain(|_, member| member.owner.host != own_host);
    }
    let backends = &mut mesh.services.backends;
    backends.retain(|backend| backend.owner.host != own_host);
}

fn mesh_contains_host(mesh: &Mesh, name: &str) -> bool {
    let FabricHosts(hosts) = &mesh.hosts;
    hosts.contains_key(name)
}

/// Decodes address records into a map from each address to the name of the host that has it. This
/// host's addresses are included.
fn decode_address_locations<'k>(
    own_host: &str,
    pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>,
) -> BTreeMap<IpAddr, String> {
    let locations = pairs.filter_map(|(key, value)| {
        let record: AddressRecord = decode(key, value.as_ref()).ok()?;
        // If an address has owners on both this host and another one, this host wins.
        let host = remote_host_of_address(&record, own_host)
            .or_else(|| record.has_owner_on_host(own_host).then_some(own_host));
        let (_, ip) = keys::parse_network_and_ip(key)?;
        Some((ip, host?.to_owned()))
    });
    locations.collect()
}

/// Decodes the other hosts' tenant attachments into their names, by tenant and address.
/// `read_address_record` reads an address record by its key.
fn decode_remote_attachment_names_by_ip<'k>(
    own_host: &str,
    pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>,
    read_address_record: impl Fn(&[u8]) -> Option<AddressRecord>,
) -> BTreeMap<TenantName, BTreeMap<IpAddr, AccessListIdentity>> {
    let mut by_tenant = BTreeMap::new();
    let own_prefix = keys::one_host_attachments_prefix(own_host);
    for (key, value) in pairs.filter(|(key, _)| !key.starts_with(&own_prefix)) {
        let Ok(record) = attachment_list::decode_attachment(key, value.as_ref()) else {
            continue;
        };
        let (Some(tenant), Some(network)) = (&record.tenant, &record.network) else {
            continue;
        };

        let members: &mut BTreeMap<_, _> = by_tenant.entry(tenant.clone()).or_default();
        for (ip, member) in AccessListIdentity::address_map_from_record(&record) {
            // If two attachments list the address, the address record decides: a removed
            // container's record may still list an address that another container has since
            // received.
            let is_owned_by_record = |address_record: AddressRecord| {
                address_record.owner.as_ref() == Some(&record.owner)
            };
            if !members.contains_key(&ip)
                || read_address_record(&keys::address_key(network, ip))
                    .is_some_and(is_owned_by_record)
            {
                members.insert(ip, member);
            }
        }
    }
    by_tenant
}

type KeyValuePairs = Vec<(Vec<u8>, Vec<u8>)>;

fn iter_key_values(pairs: &[(Vec<u8>, Vec<u8>)]) -> impl Iterator<Item = (&[u8], &[u8])> {
    pairs.iter().map(|(key, value)| (&key[..], &value[..]))
}

/// The mesh of all tenants, copied from the agent's cache. Addresses and attachments are copied
/// undecoded, so that the cache is not locked while they are decoded.
pub struct UndecodedMesh {
    /// The hosts, and the store's revision and last restore time. The rest of the mesh is filled in
    /// by `decode`.
    saved: MeshStateFileContents,
    addresses: BTreeMap<NetworkName, KeyValuePairs>,
    attachments: KeyValuePairs,
    /// Whether to decode the containers' names for access lists.
    with_members: bool,
    /// The raw store entries for services, fabric-wide ports and drains.
    services: KeyValuePairs,
    /// After a store restore, the hosts that have not yet republished their records.
    pub awaited: Option<HostsPendingRepublish>,
}

impl UndecodedMesh {
    /// Copies the mesh's entries from the agent's cache. Attachments are copied only if
    /// `with_members` is set, or if there are services, fabric-wide ports or drains.
    pub fn copy_from_cache(
        contents: &CacheContents,
        state_dir: &Path,
        own_host: &str,
        with_members: bool,
    ) -> Self {
        let mesh = Mesh {
            hosts: FabricHosts::from_key_values(contents.iter_prefix(&keys::fabric_prefix())),
            ..Mesh::default()
        };
        let copy_prefix = |prefix: Vec<u8>| {
            let pairs = contents.iter_prefix(&prefix);
            Vec::from_iter(pairs.map(|(key, value)| (key.to_vec(), value.into_owned())))
        };

        let mut addresses = BTreeMap::new();
        for (key, value) in contents.iter_prefix(&keys::networks_prefix()) {
            let record = decode::<NetworkRecord>(key, &value);
            if let Some(name) = keys::parse_network_name(key)
                && record.is_ok_and(|record| record.spec.tenant.is_some())
            {
                let entries = copy_prefix(keys::network_addresses_key_prefix(&name));
                addresses.insert(name, entries);
            }
        }

        let services = copy_prefix(keys::services_ports_and_drains_prefix());
        let mut attachments = Vec::new();
        if with_members || !services.is_empty() {
            attachments = copy_prefix(keys::all_attachments_prefix());
        }

        let restore_record =
            contents.get(&keys::last_restore_key()).and_then(|value| RestoreRecord::decode(&value));
        let mut awaited = restore_record
            .map(|restore_record| HostsPendingRepublish::read(state_dir, &restore_record));
        if let Some(awaited) = &mut awaited {
            let has_republished = |name: &str| {
                name == own_host || contents.get(&keys::running_agent_key(name)).is_some()
            };
            awaited.stop_waiting_for_resolved_hosts(&mesh.hosts, has_republished, unix_now_secs());
        }

        // Note which state of the store this copy reflects. The time 0 means "never restored".
        let last_restore_time = restore_record.map_or(0, |restore| restore.at);
        let moment = Some((last_restore_time, contents.revision()));
        Self {
            saved: MeshStateFileContents { mesh, moment },
            addresses,
            attachments,
            with_members,
            services,
            awaited,
        }
    }

    pub fn remote_attachments(&self, own_host: &str) -> SavedRemoteAttachments {
        let own_prefix = keys::one_host_attachments_prefix(own_host);
        let to_text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let remote_pairs =
            iter_key_values(&self.attachments).filter(|(key, _)| !key.starts_with(&own_prefix));
        remote_pairs.map(|(key, value)| (to_text(key), to_text(value))).collect()
    }

    /// Decodes the copied entries into a mesh, and adds the hosts that have yet to republish their
    /// records. Returns the mesh, and those hosts.
    pub fn decode(
        self,
        cache: &KvCache,
        state_dir: &Path,
        own_host: &str,
    ) -> (MeshStateFileContents, Option<HostsPendingRepublish>) {
        let MeshStateFileContents { mut mesh, moment } = self.saved;
        let read_address_record = |key: &[u8]| {
            cache.with_read_locked_contents(|contents| {
                decode::<AddressRecord>(key, &contents.get(key)?).ok()
            })
        };

        for (name, entries) in self.addresses {
            mesh.locations
                .insert(name, decode_address_locations(own_host, iter_key_values(&entries)));
        }
        if self.with_members {
            mesh.members = decode_remote_attachment_names_by_ip(
                own_host,
                iter_key_values(&self.attachments),
                read_address_record,
            );
        }

        // The services' backends are containers, so the catalogue is built from the attachments
        // too.
        let mut catalog = ServiceCatalog::from_key_values(
            iter_key_values(&self.services).chain(iter_key_values(&self.attachments)),
        );
        // Ignore this host's drain, which takes its containers out of load balancing, if a shutdown
        // began it. Such a drain must end at the next boot, even if the store is unreachable then.
        catalog.drained.retain(|host, drain| host != own_host || drain.boot.is_none());
        mesh.services = MeshServices::from_catalog(catalog);

        let mesh =
            merge_pending_hosts_and_filter_mesh(mesh, self.awaited.as_ref(), state_dir, own_host);
        (MeshStateFileContents { mesh, moment }, self.awaited)
    }
}

pub fn read_saved_mesh(state_dir: &Path) -> Option<Mesh> {
    MeshStateFileContents::read(state_dir).map(|saved| saved.mesh)
}

/// The store keys and values of the other hosts' attachments. The DNS server answers from this copy
/// if the host starts while the store is unreachable.
pub type SavedRemoteAttachments = BTreeMap<String, String>;

/// Reads the saved attachments of other hosts. A missing or damaged file counts as empty.
pub fn read_cached_remote_attachments(state_dir: &Path) -> SavedRemoteAttachments {
    FabricFileName::Attachments.read_json(state_dir).ok().flatten().unwrap_or_default()
}

/// Reads the saved attachments of other hosts if any of them has a discovery listing. Otherwise
/// returns an empty map, without the cost of parsing the file.
pub fn read_cached_attachments_if_discovery_used(state_dir: &Path) -> SavedRemoteAttachments {
    // Each record is stored as a JSON string, so the quotes of its field `listing` are escaped.
    FabricFileName::Attachments
        .read_if_exists(state_dir)
        .ok()
        .flatten()
        .filter(|text| text.contains(r#"\"listing\":{"#))
        .and_then(|text| serde_json::from_str(&text).ok())
        .unwrap_or_default()
}

/// Saves the mesh and the other hosts' attachments in the state directory, unless the host is in no
/// fabric.
///
/// They are needed after a store restore, and if the host boots while the store is unreachable.
pub fn write_mesh_and_attachment_caches(
    state_dir: &Path,
    mesh: &MeshStateFileContents,
    attachments: &SavedRemoteAttachments,
    awaited: Option<&HostsPendingRepublish>,
) -> Result<()> {
    if !FabricFileName::Membership.path(state_dir).exists() {
        return Ok(());
    }

    // First save the hosts that have yet to republish their records after a store restore. Until
    // that list is saved, it is derived from the mesh state file, which is overwritten below.
    if let Some(awaited) = awaited {
        awaited.write(state_dir)?;
    }
    FabricFileName::Attachments.write(state_dir, encode(attachments)?)?;
    FabricFileName::Mesh.write(state_dir, encode(mesh)?)
}
