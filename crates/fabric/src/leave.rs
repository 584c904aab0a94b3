//! `netpipe fabric leave`: removes this host from its fabric. Its containers keep running, and their records move
//! to the local store.
//!
//! The membership ends before the fabric removes the host. In between, a file tells the next command what is left to do.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::admin::{self, Admin, change_in};
use crate::backup::daily;
use crate::enter::{Host, await_store};
use crate::wire::{self, Request};
use crate::{member, process};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::records::membership::{File, Membership, SWITCH};
use netpipe_context::{Context, EMBEDDED, HostOptions, Purpose, agent};
use netpipe_exec::fault;
use netpipe_host::transfer::select::keep_own_records;
use netpipe_registry::fabric::{Hosts, VtepRecord};
use netpipe_registry::own::Pairs;
use netpipe_registry::record::{VERSION, decode, encode};
use netpipe_registry::{keys, restore};
use netpipe_store::state::MAX_TXN_OPS;
use netpipe_store::{Kv as _, LocalKv, Op, Txn};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::drain::{Impact, Wait};
use netpipe_tenants::{drain, mesh};

/// How long to wait for another host to replace a leaving manager.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(40);

/// How long to wait for the agent to change to the local store.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of this host's containers that a fabric connects to other hosts.
pub fn connected_containers(options: &HostOptions) -> Result<usize> {
    let ctx = options.context(Purpose::Report, Interrupt::default())?;
    if ctx.membership.is_none() || mesh::hosts(&ctx)?.0.len() < 2 {
        return Ok(0);
    }
    let (all, boot) = (ctx.registry()?.attachments()?.records, ctx.boot_id()?);
    let all = all
        .iter()
        .filter(|it| it.tenant.is_some() && it.boot_id == boot);
    Ok(BTreeSet::from_iter(all.map(|record| &record.owner.target)).len())
}

/// Returns whether the host was in a fabric, and the warnings. With `force`, no manager is contacted, and so the
/// host is not drained.
pub fn leave(
    options: &HostOptions,
    force: bool,
    wait: Wait<'_>,
    interrupt: &Interrupt,
) -> Result<(bool, Vec<String>)> {
    let host = Host::as_it_is(options, interrupt)?;
    let state_dir = host.state_dir();
    let was_in = host.membership.is_some() || File::Leaving.path(state_dir).exists();
    let is_removed = match &host.membership {
        Some(own) => {
            let ctx = options.context(Purpose::Claim, interrupt.clone())?;
            let consent = || deregister(&host, own, &ctx, wait);
            if force || !consent().map_err(|it| or_force(it, own.votes))? {
                switch_to_local(&host, || save_copy(&host, &ctx))?;
            }
            !force
        }
        None if was_in && !force => finish(&host)?,
        // An interrupted join has left its key, with which a manager may have admitted the host.
        None => !File::Key.path(state_dir).exists(),
    };
    if !is_removed {
        host.alone.warn(format!(
            "if the fabric still exists, it still lists this host; run this on a manager: netpipe \
             host del {}",
            host.alone.host
        ));
    }
    if force {
        // Nobody has confirmed that the store lives on elsewhere, so its data and the backups stay.
        process::stop(state_dir)?;
        if let Some(path) = member::set_aside(state_dir)? {
            host.alone.warn(format!(
                "this host's copy of the store is now in `{}`",
                path.display()
            ));
        }
    }
    host.forget()?;
    if let Some(own) = host.membership.as_ref().filter(|_| !force) {
        daily::remove_all(state_dir, own)?;
    }
    Ok((was_in, host.alone.warnings()))
}

fn or_force(error: Error, votes: bool) -> Error {
    match error.kind() {
        Kind::Unreachable if votes => error
            .hint("if the other managers are permanently lost, first run: netpipe fabric init \
                --recover")
            .hint("to leave without contacting the fabric, and set this copy of its store aside: netpipe fabric leave --force"),
        Kind::Unreachable => {
            error.hint("to leave without contacting the fabric: netpipe fabric leave --force")
        }
        _ => error,
    }
}

/// Saves the records of the store's copy. A `leave` that has failed may have saved them and removed the copy.
fn save_copy(host: &Host<'_>, ctx: &Context) -> Result<()> {
    let pairs = match ctx.records.copy() {
        Some(kv) => kv.prefix(&keys::all())?,
        None if File::Leaving.path(host.state_dir()).exists() => return Ok(()),
        None => Vec::new(),
    };
    let pairs = pairs.into_iter().map(|pair| (pair.key, pair.value));
    save_locally(host, pairs.collect(), false)
}

/// Ends the membership once `save` has put the records into the local store. No call of Docker's comes in between.
fn switch_to_local(host: &Host<'_>, save: impl FnOnce() -> Result<()>) -> Result<()> {
    let (state_dir, (class, name)) = (host.state_dir(), SWITCH);
    let lock = lock::take(state_dir, class, name, &host.alone.interrupt)?;
    save()?;
    host.alone.records.end_membership()?;
    drop(lock);
    // An agent that still follows the fabric would see its records deleted, and make the hub again.
    let deadline = Interrupt::default().deadline(AGENT_TIMEOUT, Duration::from_millis(20));
    let has_agent = !host.alone.records.is_shared() && agent::process(state_dir).is_some();
    let has_followed = || agent::status(state_dir).is_ok_and(|status| status.store == EMBEDDED);
    while has_agent && !has_followed() && deadline.wait()? {}
    Ok(())
}

/// Leaves with the managers' consent. Returns false if they have already removed this host.
fn deregister(host: &Host<'_>, own: &Membership, ctx: &Context, wait: Wait<'_>) -> Result<bool> {
    let state_dir = host.state_dir();
    // The member of a removed voter may still answer with what it knew.
    if ctx.records.is_removed() || own.votes && crate::told_removal(state_dir, own).is_some() {
        return Ok(false);
    }
    process::start(state_dir)?;
    let known = await_store(ctx).and_then(|ctx| Ok((Hosts::read(ctx.records.kv()?)?, ctx)));
    let (hosts, ctx) = match known {
        Ok((hosts, _)) if !hosts.0.contains_key(&own.name) => return Ok(false),
        Ok(both) => both,
        Err(error) => return crate::removal(state_dir, own).map_or(Err(error), |_| Ok(false)),
    };
    if hosts.0.len() == 1 {
        return depart(host, &ctx, own, true).map(|()| true);
    }
    let impact = Impact::read(&ctx, &own.name)?;
    let has_drained = !impact.awaited.is_empty() && drain::begin(&ctx, &own.name, None)?;
    let ready = await_connections(host, &ctx, &impact, wait).and_then(|()| hand_over(host, &ctx));
    let left = ready.and_then(|(ctx, own)| {
        // Ending the membership removes the tunnels, so first check that a manager is reachable.
        wire::ask_managers::<wire::Renewal>(state_dir, &own, &Request::Renew)?;
        depart(host, &ctx, &own, false)
    });
    let Err(error) = left else {
        return Ok(true);
    };
    let reopen = || host.options.context(Purpose::Claim, Interrupt::default());
    let _ = reopen().and_then(|ctx| set_leaving(&ctx, false));
    let undo = |ctx: Context| drain::end(&ctx, &own.name, |_| true);
    if has_drained && reopen().and_then(undo).is_err() {
        return Err(error.hint("this host is still drained: netpipe host drain --undo"));
    }
    Err(error)
}

/// An idle connection must not keep a host in the fabric, so a timeout is only a warning.
fn await_connections(
    host: &Host<'_>,
    ctx: &Context,
    impact: &Impact,
    wait: Wait<'_>,
) -> Result<()> {
    for text in impact.warnings() {
        (wait.progress)(&format!("warning: {text}"));
    }
    let left = wait.run(ctx, &ctx.host, &impact.awaited)?;
    if left.count() != Some(0) {
        let left = left.describe();
        host.alone.warn(format!("the drain has timed out: {left}"));
    }
    Ok(())
}

/// The contents of [`File::Leaving`].
#[derive(Serialize, Deserialize)]
struct Leaving {
    version: u32,
    own: Membership,
    /// Whether the fabric ends with this host.
    is_last: bool,
}

/// Changes to the local store, and then has the fabric remove this host.
fn depart(host: &Host<'_>, ctx: &Context, own: &Membership, is_last: bool) -> Result<()> {
    let state_dir = host.state_dir();
    let leaving = Leaving {
        version: VERSION,
        own: own.clone(),
        is_last,
    };
    switch_to_local(host, || {
        let pairs = restore::read(ctx.records.kv()?, &own.name, None)?;
        save_locally(host, pairs, is_last)?;
        File::Leaving.write(state_dir, encode(&leaving)?)
    })?;
    let removed = fault::point("the membership").and_then(|()| remove(host, &leaving));
    removed.inspect_err(|_| drop(own.write(state_dir)))
}

/// Has the fabric remove a host whose `leave` was killed. Returns whether there was such a one.
pub(super) fn finish(host: &Host<'_>) -> Result<bool> {
    let Some(text) = File::Leaving.find(host.state_dir())? else {
        return Ok(false);
    };
    if !File::Key.path(host.state_dir()).exists() {
        return Ok(true);
    }
    let leaving = decode(b"leaving.json", text.as_bytes());
    let removed = leaving.and_then(|leaving| remove(host, &leaving));
    let explain = |error: Error| {
        error
            .while_doing("cannot finish an interrupted `fabric leave`")
            .hint("to leave without contacting the fabric: netpipe fabric leave --force")
    };
    removed.map(|()| true).map_err(explain)
}

/// Removes this host from the fabric's store, and then its key.
fn remove(host: &Host<'_>, Leaving { own, is_last, .. }: &Leaving) -> Result<()> {
    let (state_dir, keeps_records) = (host.state_dir(), host.alone.records.is_shared());
    if !is_last {
        match wire::ask_managers::<()>(state_dir, own, &Request::Leave { keeps_records }) {
            Err(error) if error.kind() == Kind::NotFound => {}
            asked => asked?,
        }
    } else if own.etcd.is_some() {
        let remote = admin::remote(state_dir, own, host.alone.records.remote())?;
        let admin = Admin::open(&remote, false)?;
        admin.remove_host(&own.name, |all| match keeps_records {
            true => Ok(()),
            false => admin.retire(all, &own.name),
        })?;
        let all = [keys::of_fabric(), keys::tokens()].map(Op::delete_prefix);
        admin.kv.txn(&Txn::all(
            all.into_iter().chain([Op::delete(keys::numbers())]),
        ))?;
    }
    // The fabric never admits this key again, so no later join may find it.
    File::Key.remove(state_dir)
}

fn set_leaving(ctx: &Context, is: bool) -> Result<()> {
    let change = |vtep: &mut VtepRecord| vtep.leaving = is;
    change_in(ctx.records.kv()?, &keys::vtep(&ctx.host), change)
}

/// Waits until this host is no manager and has no member. Returns its context and membership after that.
fn hand_over(host: &Host<'_>, ctx: &Context) -> Result<(Context, Membership)> {
    set_leaving(ctx, true)?;
    let deadline = (ctx.interrupt).deadline(HAND_OVER_TIMEOUT, Duration::from_millis(50));
    loop {
        let ctx = host
            .options
            .context(Purpose::Claim, ctx.interrupt.clone())?;
        let own = Membership::read(host.state_dir())?.ok_or_else(crate::no_fabric)?;
        let is_free = |(node, _): &(netpipe_registry::fabric::NodeRecord, _)| {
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
        if !deadline.wait()? {
            return Err(Error::unreachable("no other host takes this manager's place")
                .hint("see `netpipe fabric status`: start the other managers' agents and open their ports, or remove lost hosts with `netpipe host del`"));
        }
    }
}

/// Replaces the local store's contents with this host's part of `pairs`: its records, the services of its backends, and
/// the networks that it uses or had before it joined.
fn save_locally(host: &Host<'_>, mut pairs: Pairs, all_networks: bool) -> Result<()> {
    // The host's settings name the external etcd, so its records stay there.
    if host.alone.records.is_shared() {
        return Ok(());
    }
    let (kv, name) = (LocalKv::open(host.state_dir())?, &host.alone.host);
    let before = kv.prefix(&keys::all())?;
    let before = BTreeSet::from_iter(before.into_iter().map(|pair| pair.key));
    keep_own_records(&mut pairs, name, all_networks, &before)?;
    let gone = before.iter().filter(|key| !pairs.contains_key(*key));
    let mut ops = Vec::from_iter(gone.cloned().map(Op::delete));
    ops.extend(pairs.into_iter().map(|(key, value)| Op::put(key, value)));
    for part in netpipe_store::batches(&ops, MAX_TXN_OPS, Op::size) {
        kv.txn(&Txn::all(part.to_vec()))?;
    }
    netpipe_sys::host_note::write(host.state_dir(), name).or_else(|_| Ok(()))
}
