//! `netpipe fabric leave`: removes this host from its fabric. Its containers keep running, and their records move
//! to the local store.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::admin::{Admin, change_in};
use super::enter::{Host, await_store};
use super::merge::is_imported;
use super::process;
use super::wire::{self, Request};
use crate::error::{Error, Kind, Result};
use crate::ops::context::HostOptions;
use crate::ops::records::membership::{File, Membership};
use crate::ops::{Context, Purpose};
use crate::registry::fabric::{Hosts, VtepRecord};
use crate::registry::own::Pairs;
use crate::registry::record::{AddressRecord, decode};
use crate::registry::{keys, restore};
use crate::sys::signal::Interrupt;
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv as _, LocalKv, Op, Txn};

/// How long to wait for another host to replace a leaving manager.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(40);

/// Returns whether the host was in a fabric, and the warnings. With `force`, no manager is contacted.
pub fn leave(
    options: &HostOptions,
    force: bool,
    interrupt: &Interrupt,
) -> Result<(bool, Vec<String>)> {
    let host = Host::open(options, interrupt)?;
    let Some(own) = &host.membership else {
        // An interrupted join may have left a key.
        return host.forget().map(|()| (false, Vec::new()));
    };
    let ctx = options.context(Purpose::Claim, interrupt.clone())?;
    let or_force = |error: Error| {
        match error.kind() {
        Kind::Unreachable if own.votes => error
            .hint("if the other voters are gone for good, first: netpipe fabric init --recover")
            .hint("to leave without the fabric's word, and drop this copy of its store: netpipe fabric leave --force"),
        Kind::Unreachable => {
            error.hint("to leave without the fabric's word: netpipe fabric leave --force")
        }
        _ => error,
    }
    };
    if force || !deregister(&host, own, &ctx).map_err(or_force)? {
        let copy = ctx
            .records
            .copy()
            .map(|kv| kv.prefix(&keys::all()))
            .transpose()?
            .unwrap_or_default();
        save_locally(
            &host,
            copy.into_iter()
                .map(|pair| (pair.key, pair.value))
                .collect(),
            false,
        )?;
        if force {
            host.alone.warn(format!(
                "the fabric, if it goes on, still has this host; on a manager: netpipe host del {}",
                own.name
            ));
        }
    }
    host.forget()?;
    Ok((true, host.alone.warnings()))
}

/// Leaves with the managers' consent. Returns false if they have already removed this host.
fn deregister(host: &Host<'_>, own: &Membership, ctx: &Context) -> Result<bool> {
    let state_dir = host.state_dir();
    process::start(state_dir)?;
    let known = await_store(ctx).and_then(|ctx| Ok((Hosts::read(ctx.records.kv()?)?, ctx)));
    let (hosts, ctx) = match known {
        Ok((hosts, _)) if !hosts.0.contains_key(&own.name) => return Ok(false),
        Ok(both) => both,
        Err(error) => return super::removal(state_dir, own).map_or(Err(error), |_| Ok(false)),
    };
    let keeps_records = host.alone.records.is_shared();
    if hosts.0.len() == 1 {
        save_locally(
            host,
            restore::read(ctx.records.kv()?, &own.name, None)?,
            true,
        )?;
        if own.etcd.is_some() {
            let admin = Admin::for_command(&ctx, "end a fabric")?;
            Membership::remove(state_dir)?;
            let ended = admin.remove_host(&own.name, |all| {
                if keeps_records {
                    Ok(())
                } else {
                    admin.retire(all, &own.name)
                }
            });
            let all = Txn::all([keys::of_fabric(), keys::tokens()].map(Op::delete_prefix));
            let ended = ended.and_then(|_| Ok(admin.kv.txn(&all)?));
            ended.inspect_err(|_| drop(own.write(state_dir)))?;
        }
        return Ok(true);
    }
    let left = hand_over(host, &ctx).and_then(|(ctx, own)| {
        save_locally(
            host,
            restore::read(ctx.records.kv()?, &own.name, None)?,
            false,
        )?;
        // Ending the membership removes the tunnels, so first check that a manager is reachable.
        wire::ask_managers::<wire::Renewal>(state_dir, &own, &Request::Renew)?;
        // Switch the agent to the local store first, so that it does not see its records deleted.
        host.alone.records.end_membership()?;
        let asked = wire::ask_managers::<()>(state_dir, &own, &Request::Leave { keeps_records });
        asked.inspect_err(|_| drop(own.write(state_dir)))
    });
    if left.is_err() {
        let _ = host
            .options
            .context(Purpose::Claim, Interrupt::default())
            .and_then(|ctx| set_leaving(&ctx, false));
    }
    left.map(|()| true)
}

fn set_leaving(ctx: &Context, is: bool) -> Result<()> {
    change_in(
        ctx.records.kv()?,
        &keys::vtep(&ctx.host),
        |vtep: &mut VtepRecord| {
            vtep.leaving = is;
        },
    )
}

/// Waits until this host is no manager and has no member. Returns its context and membership after that.
fn hand_over(host: &Host<'_>, ctx: &Context) -> Result<(Context, Membership)> {
    set_leaving(ctx, true)?;
    let end = Instant::now() + HAND_OVER_TIMEOUT;
    loop {
        let ctx = host
            .options
            .context(Purpose::Claim, ctx.interrupt.clone())?;
        let own = Membership::read(host.state_dir())?.ok_or_else(super::no_fabric)?;
        let is_free = |(node, _): &(crate::registry::fabric::NodeRecord, _)| {
            !node.manager && node.member.is_none()
        };
        if !File::CaKey.path(host.state_dir()).exists()
            && !own.fabric.managers.contains(&own.address)
            && Hosts::read(ctx.records.kv()?)?
                .0
                .get(&own.name)
                .is_none_or(is_free)
        {
            return Ok((ctx, own));
        }
        if Instant::now() > end {
            return Err(Error::unreachable("no other host takes this manager's place")
                .hint("see `netpipe fabric status`: start the others' agents and open their ports, or remove those that are gone with `netpipe host del`"));
        }
        ctx.interrupt.pause(Duration::from_millis(50))?;
    }
}

/// Replaces the local store's contents with this host's part of `pairs`: its records, and the networks that it uses
/// or had before it joined.
fn save_locally(host: &Host<'_>, mut pairs: Pairs, all_networks: bool) -> Result<()> {
    // The host's settings name the external etcd, so its records stay there.
    if host.alone.records.is_shared() {
        return Ok(());
    }
    let (kv, name) = (LocalKv::open(host.state_dir())?, &host.alone.host);
    let before: BTreeSet<_> = kv
        .prefix(&keys::all())?
        .into_iter()
        .map(|pair| pair.key)
        .collect();
    let holder = |key: &[u8], value: &[u8]| {
        decode::<AddressRecord>(key, value)
            .ok()
            .filter(|_| keys::parse_address(key).is_some())
    };
    let own = pairs
        .iter()
        .filter(|(key, value)| holder(key, value).is_some_and(|address| address.involves(name)));
    let used: BTreeSet<_> = own
        .filter_map(|(key, _)| Some(keys::network(&keys::parse_address(key)?.0)))
        .collect();
    let stays =
        |network: &Vec<u8>| all_networks || used.contains(network) || before.contains(network);
    pairs.retain(
        |key, value| match (keys::parse_address(key), holder(key, value)) {
            (Some((network, _)), Some(held)) if held.host().is_none() => {
                stays(&keys::network(&network)) || before.contains(key)
            }
            (Some(_), held) => held.is_some_and(|address| address.involves(name)),
            _ if keys::parse_network(key).is_some() => stays(key),
            _ => is_imported(name, key),
        },
    );
    let gone = before
        .iter()
        .filter(|key| !pairs.contains_key(*key))
        .cloned()
        .map(Op::delete);
    let ops: Vec<_> = gone
        .chain(
            pairs
                .iter()
                .map(|(key, value)| Op::put(key.clone(), value.clone())),
        )
        .collect();
    for part in ops.chunks(MAX_TXN_OPS) {
        kv.txn(&Txn::all(part.to_vec()))?;
    }
    crate::sys::host_note::write(host.state_dir(), name).or_else(|_| Ok(()))
}
