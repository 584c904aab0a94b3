//! Reads the other hosts of a fabric, and where their containers are.

pub mod awaited;
pub mod blocked;
pub mod member;
pub mod model;
pub mod port_claims;
pub mod services;
pub mod unreachable;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use awaited::{Awaited, Saved};
use member::MeshMember;
use model::{Mesh, place};
use netpipe_base::{Result, now};
use netpipe_context::Context;
use netpipe_context::records::membership::File;
use netpipe_context::records::removed;
use netpipe_registry::fabric::Hosts;
use netpipe_registry::record::{AddressRecord, NetworkRecord, decode, encode};
use netpipe_registry::restored::Restored;
use netpipe_registry::service::Catalog;
use netpipe_registry::{found, host, keys};
use netpipe_spec::{NetworkName, TenantName};
use netpipe_store::{Cache, Contents};
use services::MeshServices;

pub struct KnownMesh {
    pub mesh: Mesh,
    /// False if the mesh may be stale. Callers then add missing routes to other hosts, but replace and delete none.
    pub is_current: bool,
}

/// The host of each address, this one included.
fn places<'k>(
    own: &str,
    pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>,
) -> BTreeMap<IpAddr, String> {
    let placed = pairs.filter_map(|(key, value)| {
        let held: AddressRecord = decode(key, value.as_ref()).ok()?;
        let host = place(&held, own).or_else(|| held.involves(own).then_some(own));
        Some((keys::parse_address(key)?.1, host?.to_owned()))
    });
    placed.collect()
}

/// The other hosts' members of tenants, from these attachments. `held` reads the key of an address.
fn members<'k>(
    own: &str,
    pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>,
    held: impl Fn(&[u8]) -> Option<AddressRecord>,
) -> BTreeMap<TenantName, BTreeMap<IpAddr, MeshMember>> {
    let (mut all, own) = (BTreeMap::new(), keys::attachments(own));
    for (key, value) in pairs.filter(|(key, _)| !key.starts_with(&own)) {
        let Ok(record) = found::read(key, value.as_ref()) else {
            continue;
        };
        let (Some(tenant), Some(network)) = (&record.tenant, &record.network) else {
            continue;
        };
        let members: &mut BTreeMap<_, _> = all.entry(tenant.clone()).or_default();
        for (ip, member) in MeshMember::of_other_host(&record) {
            // The record of a container that is gone may still list an address that another has got since.
            let is_its = |held: AddressRecord| held.owner.as_ref() == Some(&record.owner);
            if !members.contains_key(&ip) || held(&keys::address(network, ip)).is_some_and(is_its) {
                members.insert(ip, member);
            }
        }
    }
    all
}

/// Adds the awaited hosts, and leaves out this host's addresses. A store from a backup, or from a voter that
/// was off, may have hosts that were removed since, and those stay out.
fn completed(mut mesh: Mesh, awaited: Option<&Awaited>, state_dir: &Path, own: &str) -> Mesh {
    awaited.iter().for_each(|awaited| awaited.fill(&mut mesh));
    let removed = removed::read(state_dir).unwrap_or_default();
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
pub fn read(ctx: &Context, networks: &[&NetworkName]) -> Result<KnownMesh> {
    gather(ctx, networks, None)
}

/// All hosts, and the names of their containers.
pub(crate) fn read_members(ctx: &Context) -> Result<KnownMesh> {
    gather(ctx, &[], Some(Extra::Members))
}

/// All hosts, the services, and their backends on the other hosts. It also serves a host that is in no fabric.
pub fn read_services(ctx: &Context) -> Result<KnownMesh> {
    let mut known = gather(ctx, &[], Some(Extra::Services))?;
    if ctx.overlay().is_none() {
        known.mesh.services.backends.clear();
        known.is_current = !ctx.records.is_offline();
    } else if !known.mesh.hosts.0.contains_key(&ctx.host)
        && let Some(saved) = saved(&ctx.state_dir)
    {
        known.mesh.services = saved.services;
    }
    Ok(known)
}

/// The parts of a mesh that cost as much to read as all attachments.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extra {
    Members,
    Services,
}

fn gather(ctx: &Context, networks: &[&NetworkName], extra: Option<Extra>) -> Result<KnownMesh> {
    let (kv, with_members) = (ctx.records.kv()?, extra == Some(Extra::Members));
    if ctx.records.is_offline() {
        let cache = ctx.records.config().cache.as_ref();
        let cache = cache.filter(|cache| cache.is_listed());
        let mesh = cache.map(|cache| {
            let copied =
                cache.read(|all| CopiedMesh::of(all, &ctx.state_dir, &ctx.host, with_members));
            copied.finish(cache, &ctx.state_dir, &ctx.host).0.mesh
        });
        return Ok(KnownMesh {
            mesh: mesh.or_else(|| saved(&ctx.state_dir)).unwrap_or_default(),
            is_current: false,
        });
    }
    let (all, key) = (kv.prefix(&keys::of_fabric())?, keys::restored());
    let mut mesh = Mesh {
        hosts: Hosts::of(all.iter().map(|pair| (&pair.key[..], &pair.value))),
        ..Mesh::default()
    };
    let restored = all.iter().find(|pair| pair.key == key);
    let restored = restored.and_then(Restored::of_pair);
    let mut awaited = restored.map(|restored| Awaited::read(&ctx.state_dir, &restored));
    if let Some(awaited) = awaited.as_mut().filter(|awaited| !awaited.is_empty()) {
        // The agents are read first, so that the addresses of their hosts are complete.
        let agents = host::agents(kv)?;
        let is_back = |name: &str| name == ctx.host || agents.contains_key(name);
        awaited.update(&mesh.hosts, is_back, now());
    }
    for name in networks {
        let all = kv.prefix(&keys::addresses(name))?;
        let all = all.iter().map(|pair| (&pair.key[..], &pair.value));
        mesh.places.insert((*name).clone(), places(&ctx.host, all));
    }
    if with_members {
        let all = kv.prefix(&keys::all_attachments())?;
        let all = all.iter().map(|pair| (&pair.key[..], &pair.value));
        let held = |key: &[u8]| decode(key, &kv.get(key).ok()??.value).ok();
        mesh.members = members(&ctx.host, all, held);
    }
    if extra == Some(Extra::Services) {
        mesh.services = MeshServices::of(Catalog::read(kv)?);
    }
    // A store that was wiped or restored has lost this host too. That must cut nobody off.
    let is_current = mesh.hosts.0.contains_key(&ctx.host);
    let mesh = completed(mesh, awaited.as_ref(), &ctx.state_dir, &ctx.host);
    Ok(KnownMesh { mesh, is_current })
}

/// The hosts of the store alone, or during an outage those that the agent last knew.
pub fn hosts(ctx: &Context) -> Result<Hosts> {
    let kv = ctx.records.kv()?;
    match ctx.records.is_offline() {
        true => Ok(read(ctx, &[])?.mesh.hosts),
        false => Hosts::read(kv),
    }
}

/// Keys and their values.
type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

fn each(pairs: &[(Vec<u8>, Vec<u8>)]) -> impl Iterator<Item = (&[u8], &[u8])> {
    pairs.iter().map(|(key, value)| (&key[..], &value[..]))
}

/// The mesh of all tenants in a cache. Addresses and attachments are only copied, so that the cache does not wait
/// while they are decoded.
pub struct CopiedMesh {
    saved: Saved,
    addresses: BTreeMap<NetworkName, Pairs>,
    attachments: Pairs,
    with_members: bool,
    /// The keys about services.
    services: Pairs,
    /// After a restore, the hosts that are still awaited.
    pub awaited: Option<Awaited>,
}

impl CopiedMesh {
    pub fn of(all: &Contents, state_dir: &Path, own: &str, with_members: bool) -> Self {
        let mesh = Mesh {
            hosts: Hosts::of(all.prefix(&keys::of_fabric())),
            ..Mesh::default()
        };
        let copy = |prefix: Vec<u8>| {
            let pairs = all.prefix(&prefix);
            Vec::from_iter(pairs.map(|(key, value)| (key.to_vec(), value.into_owned())))
        };
        let mut addresses = BTreeMap::new();
        for (key, value) in all.prefix(&keys::networks()) {
            let record = decode::<NetworkRecord>(key, &value);
            if let Some(name) = keys::parse_network(key)
                && record.is_ok_and(|record| record.spec.tenant.is_some())
            {
                let found = copy(keys::addresses(&name));
                addresses.insert(name, found);
            }
        }
        let (services, mut attachments) = (copy(keys::of_services()), Vec::new());
        if with_members || !services.is_empty() {
            attachments = copy(keys::all_attachments());
        }
        let restored = all.get(&keys::restored()).and_then(|it| Restored::of(&it));
        let mut awaited = restored.map(|restored| Awaited::read(state_dir, &restored));
        if let Some(awaited) = &mut awaited {
            let is_back = |name: &str| name == own || all.get(&keys::agent(name)).is_some();
            awaited.update(&mesh.hosts, is_back, now());
        }
        let moment = Some((restored.map_or(0, |it| it.at), all.revision()));
        Self {
            saved: Saved { mesh, moment },
            addresses,
            attachments,
            with_members,
            services,
            awaited,
        }
    }

    /// The attachments of the other hosts.
    pub fn of_other_hosts(&self, own: &str) -> SavedAttachments {
        let (own, text) = (keys::attachments(own), |it| {
            String::from_utf8_lossy(it).into_owned()
        });
        let others = each(&self.attachments).filter(|(key, _)| !key.starts_with(&own));
        others
            .map(|(key, value)| (text(key), text(value)))
            .collect()
    }

    /// Decodes what was copied, and adds the awaited hosts.
    pub fn finish(self, cache: &Cache, state_dir: &Path, own: &str) -> (Saved, Option<Awaited>) {
        let Saved { mut mesh, moment } = self.saved;
        let held = |key: &[u8]| cache.read(|all| decode::<AddressRecord>(key, &all.get(key)?).ok());
        for (name, all) in self.addresses {
            mesh.places.insert(name, places(own, each(&all)));
        }
        if self.with_members {
            mesh.members = members(own, each(&self.attachments), held);
        }
        let mut catalog = Catalog::of(each(&self.services).chain(each(&self.attachments)));
        // The drain of this host's shutdown is over at the next boot, even if the store cannot be told then.
        (catalog.drained).retain(|host, drain| host != own || drain.boot.is_none());
        mesh.services = MeshServices::of(catalog);
        let mesh = completed(mesh, self.awaited.as_ref(), state_dir, own);
        (Saved { mesh, moment }, self.awaited)
    }
}

/// The mesh as the agent last saved it.
pub fn saved(state_dir: &Path) -> Option<Mesh> {
    Saved::read(state_dir).map(|saved| saved.mesh)
}

/// The keys and values of the other hosts' attachments, from which DNS answers after a start without the store.
pub type SavedAttachments = BTreeMap<String, String>;

pub fn saved_attachments(state_dir: &Path) -> SavedAttachments {
    File::Attachments
        .json(state_dir)
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// The same if one of them has a listing for discovery, and otherwise none, without the cost of parsing them.
pub fn saved_if_listed(state_dir: &Path) -> SavedAttachments {
    let text = File::Attachments.find(state_dir).ok().flatten();
    let text = text.filter(|it| it.contains(r#"\"listing\":{"#));
    text.and_then(|it| serde_json::from_str(&it).ok())
        .unwrap_or_default()
}

/// Keeps them for a boot without the store, and for a restore.
pub fn save(
    state_dir: &Path,
    mesh: &Saved,
    attachments: &SavedAttachments,
    awaited: Option<&Awaited>,
) -> Result<()> {
    if !File::Membership.path(state_dir).exists() {
        return Ok(());
    }
    // Until this is saved, the awaited hosts follow from the earlier mesh.
    awaited.map_or(Ok(()), |awaited| awaited.write(state_dir))?;
    File::Attachments.write(state_dir, encode(attachments)?)?;
    File::Mesh.write(state_dir, encode(mesh)?)
}
