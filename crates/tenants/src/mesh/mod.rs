//! Reads the other hosts of a fabric, and where their containers are.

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

use member::AttachmentIdAndAccessListNames;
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
use netpipe_store::{CacheContents, KvCache};
use restore_pending::{HostsPendingRepublish, MeshStateFileContents};
use services::MeshServices;

pub struct MeshSnapshot {
    pub mesh: Mesh,
    /// False if the mesh may be stale. Callers then add missing routes to other hosts, but replace and delete none.
    pub is_current: bool,
}

/// The host of each address, this one included.
fn decode_address_locations<'k>(
    own: &str,
    pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>,
) -> BTreeMap<IpAddr, String> {
    let placed = pairs.filter_map(|(key, value)| {
        let held: AddressRecord = decode(key, value.as_ref()).ok()?;
        let host = remote_host_of_address(&held, own)
            .or_else(|| held.has_owner_on_host(own).then_some(own));
        Some((keys::parse_network_and_ip(key)?.1, host?.to_owned()))
    });
    placed.collect()
}

/// The other hosts' members of tenants, from these attachments. `held` reads the key of an address.
fn decode_remote_attachment_names_by_ip<'k>(
    own: &str,
    pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>,
    held: impl Fn(&[u8]) -> Option<AddressRecord>,
) -> BTreeMap<TenantName, BTreeMap<IpAddr, AttachmentIdAndAccessListNames>> {
    let mut all = BTreeMap::new();
    let own = keys::one_host_attachments_prefix(own);
    for (key, value) in pairs.filter(|(key, _)| !key.starts_with(&own)) {
        let Ok(record) = attachment_list::decode_attachment(key, value.as_ref()) else {
            continue;
        };
        let (Some(tenant), Some(network)) = (&record.tenant, &record.network) else {
            continue;
        };
        let members: &mut BTreeMap<_, _> = all.entry(tenant.clone()).or_default();
        for (ip, member) in AttachmentIdAndAccessListNames::address_map_from_record(&record) {
            // The record of a container that is gone may still list an address that another has got since.
            let is_its = |held: AddressRecord| held.owner.as_ref() == Some(&record.owner);
            if !members.contains_key(&ip)
                || held(&keys::address_key(network, ip)).is_some_and(is_its)
            {
                members.insert(ip, member);
            }
        }
    }
    all
}

/// Adds the awaited hosts, and leaves out this host's addresses. A store from a backup, or from a voter that
/// was off, may have hosts that were removed since, and those stay out.
fn merge_awaited_hosts_drop_own_entries(
    mut mesh: Mesh,
    awaited: Option<&HostsPendingRepublish>,
    state_dir: &Path,
    own: &str,
) -> Mesh {
    awaited
        .iter()
        .for_each(|awaited| awaited.merge_into_mesh(&mut mesh));
    let removed = removed_hosts::read_removed_hosts_file(state_dir).unwrap_or_default();
    let hosts = &mut mesh.hosts.0;
    hosts.retain(|name, (node, _)| name == own || !removed.0.contains_key(&node.key));
    for places in mesh.places.values_mut() {
        places.retain(|_, host| host != own);
    }
    for members in mesh.members.values_mut() {
        members.retain(|_, member| member.owner.host != own);
    }
    let backends = &mut mesh.services.backends;
    backends.retain(|it| it.owner.host != own && mesh.hosts.0.contains_key(&it.owner.host));
    mesh
}

/// All hosts, and the containers of these networks: from the store, or as the agent last knew them.
pub fn read_hosts_and_container_locations(
    ctx: &Context,
    networks: &[&NetworkName],
) -> Result<MeshSnapshot> {
    read_from_store_or_cache(ctx, networks, None)
}

/// All hosts, and the names of their containers.
pub(crate) fn read_hosts_and_container_names(ctx: &Context) -> Result<MeshSnapshot> {
    read_from_store_or_cache(ctx, &[], Some(OptionalMeshData::Members))
}

/// All hosts, the services, and their backends on the other hosts. It also serves a host that is in no fabric.
pub fn read_with_services(ctx: &Context) -> Result<MeshSnapshot> {
    let mut known = read_from_store_or_cache(ctx, &[], Some(OptionalMeshData::Services))?;
    if ctx.fabric_overlay().is_none() {
        known.mesh.services.backends.clear();
        known.is_current = !ctx.records.is_offline();
    } else if !known.mesh.hosts.0.contains_key(&ctx.host)
        && let Some(saved) = read_saved_mesh(&ctx.state_dir)
    {
        known.mesh.services = saved.services;
    }
    Ok(known)
}

/// The parts of a mesh that cost as much to read as all attachments.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OptionalMeshData {
    Members,
    Services,
}

fn read_from_store_or_cache(
    ctx: &Context,
    networks: &[&NetworkName],
    extra: Option<OptionalMeshData>,
) -> Result<MeshSnapshot> {
    let kv = ctx.records.kv()?;
    let with_members = extra == Some(OptionalMeshData::Members);
    if ctx.records.is_offline() {
        let cache = ctx.records.config().cache.as_ref();
        let cache = cache.filter(|cache| cache.has_initial_list());
        let mesh = cache.map(|cache| {
            let copied = cache.read_contents(|all| {
                UndecodedMesh::copy_from_cache(all, &ctx.state_dir, &ctx.host, with_members)
            });
            copied.decode(cache, &ctx.state_dir, &ctx.host).0.mesh
        });
        return Ok(MeshSnapshot {
            mesh: mesh
                .or_else(|| read_saved_mesh(&ctx.state_dir))
                .unwrap_or_default(),
            is_current: false,
        });
    }
    let all = kv.get_prefix(&keys::fabric_prefix())?;
    let key = keys::last_restore_key();
    let mut mesh = Mesh {
        hosts: FabricHosts::from_key_values(all.iter().map(|pair| (&pair.key[..], &pair.value))),
        ..Mesh::default()
    };
    let restored = all.iter().find(|pair| pair.key == key);
    let restored = restored.and_then(RestoreRecord::from_key_value);
    let mut awaited =
        restored.map(|restored| HostsPendingRepublish::read(&ctx.state_dir, &restored));
    if let Some(awaited) = awaited.as_mut().filter(|awaited| !awaited.is_empty()) {
        // The agents are read first, so that the addresses of their hosts are complete.
        let agents = host::list_running_agents(kv)?;
        let is_back = |name: &str| name == ctx.host || agents.contains_key(name);
        awaited.drop_resolved_hosts(&mesh.hosts, is_back, unix_now_secs());
    }
    for name in networks {
        let all = kv.get_prefix(&keys::network_addresses_prefix(name))?;
        let all = all.iter().map(|pair| (&pair.key[..], &pair.value));
        mesh.places
            .insert((*name).clone(), decode_address_locations(&ctx.host, all));
    }
    if with_members {
        let all = kv.get_prefix(&keys::all_attachments_prefix())?;
        let all = all.iter().map(|pair| (&pair.key[..], &pair.value));
        let held = |key: &[u8]| decode(key, &kv.get(key).ok()??.value).ok();
        mesh.members = decode_remote_attachment_names_by_ip(&ctx.host, all, held);
    }
    if extra == Some(OptionalMeshData::Services) {
        mesh.services = MeshServices::from_catalog(ServiceCatalog::read(kv)?);
    }
    // A store that was wiped or restored has lost this host too. That must cut nobody off.
    let is_current = mesh.hosts.0.contains_key(&ctx.host);
    let mesh =
        merge_awaited_hosts_drop_own_entries(mesh, awaited.as_ref(), &ctx.state_dir, &ctx.host);
    Ok(MeshSnapshot { mesh, is_current })
}

/// The hosts of the store alone, or during an outage those that the agent last knew.
pub fn read_fabric_hosts(ctx: &Context) -> Result<FabricHosts> {
    let kv = ctx.records.kv()?;
    if ctx.records.is_offline() {
        Ok(read_hosts_and_container_locations(ctx, &[])?.mesh.hosts)
    } else {
        FabricHosts::read(kv)
    }
}

/// Keys and their values.
type KeyValuePairs = Vec<(Vec<u8>, Vec<u8>)>;

fn iter_key_values(pairs: &[(Vec<u8>, Vec<u8>)]) -> impl Iterator<Item = (&[u8], &[u8])> {
    pairs.iter().map(|(key, value)| (&key[..], &value[..]))
}

/// The mesh of all tenants in a cache. Addresses and attachments are only copied, so that the cache does not wait
/// while they are decoded.
pub struct UndecodedMesh {
    saved: MeshStateFileContents,
    addresses: BTreeMap<NetworkName, KeyValuePairs>,
    attachments: KeyValuePairs,
    with_members: bool,
    /// The keys about services.
    services: KeyValuePairs,
    /// After a restore, the hosts that are still awaited.
    pub awaited: Option<HostsPendingRepublish>,
}

impl UndecodedMesh {
    pub fn copy_from_cache(
        all: &CacheContents,
        state_dir: &Path,
        own: &str,
        with_members: bool,
    ) -> Self {
        let mesh = Mesh {
            hosts: FabricHosts::from_key_values(all.iter_prefix(&keys::fabric_prefix())),
            ..Mesh::default()
        };
        let copy = |prefix: Vec<u8>| {
            let pairs = all.iter_prefix(&prefix);
            Vec::from_iter(pairs.map(|(key, value)| (key.to_vec(), value.into_owned())))
        };
        let mut addresses = BTreeMap::new();
        for (key, value) in all.iter_prefix(&keys::networks_prefix()) {
            let record = decode::<NetworkRecord>(key, &value);
            if let Some(name) = keys::parse_network_name(key)
                && record.is_ok_and(|record| record.spec.tenant.is_some())
            {
                let found = copy(keys::network_addresses_prefix(&name));
                addresses.insert(name, found);
            }
        }
        let services = copy(keys::services_ports_and_drains_prefix());
        let mut attachments = Vec::new();
        if with_members || !services.is_empty() {
            attachments = copy(keys::all_attachments_prefix());
        }
        let restored = all
            .get(&keys::last_restore_key())
            .and_then(|it| RestoreRecord::decode(&it));
        let mut awaited =
            restored.map(|restored| HostsPendingRepublish::read(state_dir, &restored));
        if let Some(awaited) = &mut awaited {
            let is_back =
                |name: &str| name == own || all.get(&keys::running_agent_key(name)).is_some();
            awaited.drop_resolved_hosts(&mesh.hosts, is_back, unix_now_secs());
        }
        let moment = Some((restored.map_or(0, |it| it.at), all.revision()));
        Self {
            saved: MeshStateFileContents { mesh, moment },
            addresses,
            attachments,
            with_members,
            services,
            awaited,
        }
    }

    /// The attachments of the other hosts.
    pub fn remote_attachments(&self, own: &str) -> SavedRemoteAttachments {
        let own = keys::one_host_attachments_prefix(own);
        let text = |it| String::from_utf8_lossy(it).into_owned();
        let others = iter_key_values(&self.attachments).filter(|(key, _)| !key.starts_with(&own));
        others
            .map(|(key, value)| (text(key), text(value)))
            .collect()
    }

    /// Decodes what was copied, and adds the awaited hosts.
    pub fn decode(
        self,
        cache: &KvCache,
        state_dir: &Path,
        own: &str,
    ) -> (MeshStateFileContents, Option<HostsPendingRepublish>) {
        let MeshStateFileContents { mut mesh, moment } = self.saved;
        let held = |key: &[u8]| {
            cache.read_contents(|all| decode::<AddressRecord>(key, &all.get(key)?).ok())
        };
        for (name, all) in self.addresses {
            mesh.places
                .insert(name, decode_address_locations(own, iter_key_values(&all)));
        }
        if self.with_members {
            mesh.members =
                decode_remote_attachment_names_by_ip(own, iter_key_values(&self.attachments), held);
        }
        let mut catalog = ServiceCatalog::from_key_values(
            iter_key_values(&self.services).chain(iter_key_values(&self.attachments)),
        );
        // The drain of this host's shutdown is over at the next boot, even if the store cannot be told then.
        (catalog.drained).retain(|host, drain| host != own || drain.boot.is_none());
        mesh.services = MeshServices::from_catalog(catalog);
        let mesh =
            merge_awaited_hosts_drop_own_entries(mesh, self.awaited.as_ref(), state_dir, own);
        (MeshStateFileContents { mesh, moment }, self.awaited)
    }
}

/// The mesh as the agent last saved it.
pub fn read_saved_mesh(state_dir: &Path) -> Option<Mesh> {
    MeshStateFileContents::read(state_dir).map(|saved| saved.mesh)
}

/// The keys and values of the other hosts' attachments, from which DNS answers after a start without the store.
pub type SavedRemoteAttachments = BTreeMap<String, String>;

pub fn read_cached_remote_attachments(state_dir: &Path) -> SavedRemoteAttachments {
    FabricFileName::Attachments
        .read_json(state_dir)
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// The same if one of them has a listing for discovery, and otherwise none, without the cost of parsing them.
pub fn read_cached_attachments_if_discovery_used(state_dir: &Path) -> SavedRemoteAttachments {
    let text = FabricFileName::Attachments
        .read_if_exists(state_dir)
        .ok()
        .flatten();
    let text = text.filter(|it| it.contains(r#"\"listing\":{"#));
    text.and_then(|it| serde_json::from_str(&it).ok())
        .unwrap_or_default()
}

/// Keeps them for a boot without the store, and for a restore.
pub fn write_mesh_and_attachment_caches(
    state_dir: &Path,
    mesh: &MeshStateFileContents,
    attachments: &SavedRemoteAttachments,
    awaited: Option<&HostsPendingRepublish>,
) -> Result<()> {
    if !FabricFileName::Membership.path(state_dir).exists() {
        return Ok(());
    }
    // Until this is saved, the awaited hosts follow from the earlier mesh.
    awaited.map_or(Ok(()), |awaited| awaited.write(state_dir))?;
    FabricFileName::Attachments.write(state_dir, encode(attachments)?)?;
    FabricFileName::Mesh.write(state_dir, encode(mesh)?)
}
