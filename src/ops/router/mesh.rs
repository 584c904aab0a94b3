//! Reads the other hosts of a fabric, and where their containers are.

use std::collections::BTreeMap;
use std::path::Path;

use crate::error::Result;
use crate::ops::Context;
use crate::ops::records::membership::File;
use crate::registry::fabric::Hosts;
use crate::registry::keys;
use crate::registry::record::{AddressRecord, NetworkRecord, decode, encode};
use crate::router::{Mesh, place};
use crate::spec::NetworkName;
use netpipe_store::Contents;

pub struct Known {
    pub mesh: Mesh,
    /// Whether it was just read from the store. Otherwise the kernel may know better, and only gets what it lacks.
    pub is_current: bool,
}

fn places<'k>(
    own: &str,
    pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>,
) -> BTreeMap<std::net::IpAddr, String> {
    let placed = pairs.filter_map(|(key, value)| {
        let held: AddressRecord = decode(key, value.as_ref()).ok()?;
        Some((keys::parse_address(key)?.1, place(&held, own)?.to_owned()))
    });
    placed.collect()
}

/// All hosts, and the containers of these networks: from the store, or as the agent last knew them.
pub fn read(ctx: &Context, networks: &[&NetworkName]) -> Result<Known> {
    let kv = ctx.records.kv()?;
    if ctx.records.is_offline() {
        let cache = ctx
            .records
            .config()
            .cache
            .as_ref()
            .filter(|cache| cache.is_listed());
        let saved = || serde_json::from_str(&File::Mesh.find(&ctx.state_dir).ok()??).ok();
        let mesh = cache.map(|cache| cache.read(|all| of_contents(all, &ctx.host)));
        return Ok(Known {
            mesh: mesh.or_else(saved).unwrap_or_default(),
            is_current: false,
        });
    }
    let mut mesh = Mesh {
        hosts: Hosts::read(kv)?,
        ..Mesh::default()
    };
    for name in networks {
        let all = kv.prefix(&keys::addresses(name))?;
        let all = all.iter().map(|pair| (&pair.key[..], &pair.value));
        mesh.places.insert((*name).clone(), places(&ctx.host, all));
    }
    // A store that was wiped or restored has lost this host too. That must cut nobody off.
    let is_current = mesh.hosts.0.contains_key(&ctx.host);
    Ok(Known { mesh, is_current })
}

/// The mesh of all tenants.
pub fn of_contents(all: &Contents, own: &str) -> Mesh {
    let mut mesh = Mesh {
        hosts: Hosts::of(all.prefix(&keys::of_fabric())),
        ..Mesh::default()
    };
    for (key, value) in all.prefix(&keys::networks()) {
        let record = decode::<NetworkRecord>(key, &value);
        if let Some(name) = keys::parse_network(key)
            && record.is_ok_and(|record| record.spec.tenant.is_some())
        {
            let found = places(own, all.prefix(&keys::addresses(&name)));
            mesh.places.insert(name, found);
        }
    }
    mesh
}

/// Keeps it for a boot without the store.
pub fn save(state_dir: &Path, mesh: &Mesh) -> Result<()> {
    if File::Membership.path(state_dir).exists() {
        File::Mesh.write(state_dir, encode(mesh)?)
    } else {
        Ok(())
    }
}
