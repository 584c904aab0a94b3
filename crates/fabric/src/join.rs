//! `netpipe fabric join`: adds this host to a fabric.

use std::net::IpAddr;
use std::path::Path;

use crate::enter::{self, Entered, Host, UnderlayOptions};
use crate::tls::Identity;
use crate::token::Token;
use crate::wire::{self, Application, Hello, JoinOffer, Renewal, Request, Verdict, Welcome};
use crate::{pki, standing, underlay};
use netpipe_base::{Error, Result, now};
use netpipe_context::records::membership::{File, Membership};
use netpipe_context::{HostOptions, Purpose};
use netpipe_registry::fabric;
use netpipe_registry::own::Pairs;
use netpipe_spec::Transport;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh;

/// Refuses to give a manager of release 0.2.0 the records that its hosts would not know.
fn refuse_older_manager(records: &Pairs) -> Result<()> {
    let what = if let Some(network) = netpipe_host::transfer::merge::restricted_network(records) {
        format!("network `{network}` has default access lists or an exit")
    } else if let Some(service) = netpipe_host::transfer::services::first(records.keys()) {
        format!("this host has the service `{service}`")
    } else {
        return Ok(());
    };
    let why = format!("{what}, and the fabric's manager runs an earlier release");
    Err(Error::conflict(why).hint("upgrade netpipe on all hosts of the fabric first"))
}

pub fn join(
    options: &HostOptions,
    token: &Token,
    asked: UnderlayOptions,
    interrupt: &Interrupt,
) -> Result<Entered> {
    let host = Host::open(options, interrupt)?;
    let state_dir = host.state_dir();
    if let Some(own) = &host.membership {
        find_managers(state_dir, own, token)?;
        return resume(&host, own, asked);
    }
    let (key, records) = (host.key()?, host.records()?);
    let identity = Identity {
        chain: vec![pki::self_signed(&key)?],
        key,
    };
    let hello = Request::Join(Hello {
        secret: token.secret,
        expires: token.expires,
        name: host.alone.host.clone(),
        clock: now(),
    });
    let (mut channel, offer): (_, JoinOffer) =
        wire::ask_any(&token.addresses(), &identity, token.fabric, &hello)?;
    offer.check_ca(&channel.chain())?;
    let pairs = records.iter().filter(|_| !offer.knows_lists).cloned();
    let pairs = pairs.map(|(key, value)| (key.into(), value.into()));
    refuse_older_manager(&pairs.collect())?;
    let mut own = membership(&host, &offer, channel.local, asked)?;
    let ((vtep, wireguard), setup) = (enter::vtep(&host.alone, &own)?, host.setup()?);
    let (brought, mut is_admitted) = (enter::count(&records), false);
    let work = || {
        interrupt.check()?;
        File::Key.write(state_dir, identity.key.serialize_pem())?;
        let welcome: Welcome = channel.ask(&Application { vtep, records })?;
        is_admitted = true;
        File::Ca.write(state_dir, &offer.ca)?;
        offer.ca_history.write(state_dir)?;
        File::Certificate.write(state_dir, &welcome.certificate)?;
        wireguard
            .iter()
            .try_for_each(|key| File::WireguardKey.write(state_dir, key.to_string()))?;
        own.etcd = welcome
            .etcd
            .map(|credentials| credentials.save(state_dir))
            .transpose()?;
        own.number = welcome.number;
        refuse_other_store(&host, &own)?;
        host.switch(&own, setup, brought)
    };
    match work() {
        Ok(entered) => {
            // The manager also keeps the host if this message is lost.
            let _ = channel.send(&Verdict::Done);
            Ok(entered)
        }
        // The manager may have admitted this key, so keep it for the next attempt.
        Err(error) if !is_admitted && error.kind() == netpipe_base::Kind::Unreachable => {
            Err(error.hint("run the same command again"))
        }
        Err(error) if is_admitted => Err(host.undone(error, channel.ask(&Verdict::Undo))),
        Err(error) => Err(host.undone(error, Ok(()))),
    }
}

/// Lets a host of the fabric learn from a token where the managers are now.
fn find_managers(state_dir: &Path, own: &Membership, token: &Token) -> Result<()> {
    if !standing::is_of_own_fabric(state_dir, token)? {
        return Err(Error::conflict("this host is in another fabric")
            .hint("leave that fabric first: netpipe fabric leave"));
    }
    // The token may list managers that this host does not know.
    let known = own.managers().into_iter().map(|ip| (ip, token.port).into());
    let managers: Vec<_> = token.addresses().into_iter().chain(known).collect();
    let renew = || wire::ask_as_host::<Renewal>(state_dir, &managers, &Request::Renew);
    let renewal = match renew() {
        Err(error) if error.kind() == netpipe_base::Kind::NotFound => {
            crate::seek::ask_to_return(state_dir, own, &managers).map_err(|_| error)?;
            renew()?
        }
        renewed => renewed?,
    };
    if pki::is_due(File::Certificate, state_dir, None) {
        File::Certificate.write(state_dir, &renewal.certificate)?;
    }
    Membership::change(state_dir, |own| own.follow(renewal.fabric))?;
    Ok(())
}

/// Builds the membership from a manager's offer. The host's number is assigned later.
fn membership(
    host: &Host<'_>,
    offer: &JoinOffer,
    source: IpAddr,
    asked: UnderlayOptions,
) -> Result<Membership> {
    let (local, mut address) = asked.addresses(|| Ok(source))?;
    if local.is_ipv6() != source.is_ipv6() {
        return Err(Error::usage(format!(
            "the fabric uses addresses of the same IP version as {source}"
        ))
        .hint("pass such an address to --advertise, or omit the option"));
    }
    let behind_nat = asked.advertise.is_none() && offer.seen != source;
    if behind_nat && offer.fabric.transport != Transport::Wireguard {
        let seen = offer.seen;
        return Err(Error::failed(format!(
            "this host is behind NAT: it has {source}, and the manager sees {seen}"
        ))
        .hint(format!(
            "if {seen} leads to this host alone, repeat the command with --advertise {seen}"
        ))
        .hint("otherwise it can join only a fabric that is created with --transport wireguard"));
    }
    if behind_nat {
        address = offer.seen;
    }
    if let Some(remote) = host.alone.records.remote() {
        let stored = fabric::record(&*remote.open(&host.alone.host, None)?)?;
        if stored.is_none_or(|fabric| fabric.id != offer.fabric.id) {
            return Err(other_store());
        }
    }
    let mtu = asked
        .mtu
        .map_or_else(|| underlay::mtu(local, &offer.peers), Ok)?;
    Ok(Membership {
        address,
        behind_nat,
        fixed: asked.fixed(host, &offer.fabric, local)?,
        ..Membership::new(offer.fabric.clone(), &host.alone.host, local, mtu)
    })
}

fn other_store() -> Error {
    Error::conflict("this host is set to another shared store than the fabric's").hint(
        "pass the fabric's own URLs to --kv, or leave that store: netpipe setup --kv embedded",
    )
}

/// The host's settings override the fabric's files, so both must name the same store.
pub(super) fn refuse_other_store(host: &Host<'_>, own: &Membership) -> Result<()> {
    let fabric_store = own.remote(host.state_dir(), File::Certificate)?;
    match host.alone.records.remote() {
        Some(given) if !given.is_same(&fabric_store) => Err(other_store()),
        _ => Ok(()),
    }
}

/// The checks that a manager makes of a new host, for the options of a host that is in the fabric already.
fn refuse_conflicts(host: &Host<'_>, own: &Membership, asked: UnderlayOptions) -> Result<()> {
    let name = host.options.host_name.as_ref();
    if name.is_some_and(|name| *name != own.name) {
        return Err(
            Error::conflict(format!("this host is in the fabric as `{}`", own.name))
                .hint("omit --host-name; for another name, first run: netpipe fabric leave"),
        );
    }
    let Some(address) = asked.advertise.filter(|address| *address != own.address) else {
        return Ok(());
    };
    // A host may need the new address to reach the store, so the hosts that it last knew will do.
    let ctx = host.context(Purpose::Report)?;
    let saved = |_| mesh::saved(host.state_dir()).unwrap_or_default().hosts;
    let hosts = mesh::hosts(&ctx).unwrap_or_else(saved);
    let Some((_, vtep)) = hosts.0.get(&own.name) else {
        return Ok(());
    };
    let wanted = fabric::VtepRecord {
        address,
        behind_nat: false,
        ..vtep.clone()
    };
    crate::admit::refuse_address(&hosts, &own.name, &wanted)
}

/// A repeated `init` or `join` applies the given options, and finishes an interrupted run.
pub(super) fn resume(host: &Host<'_>, own: &Membership, asked: UnderlayOptions) -> Result<Entered> {
    refuse_other_store(host, own)?;
    refuse_conflicts(host, own, asked)?;
    let mut port = own.fixed.port;
    if asked.port.is_some() && asked.port != underlay::wireguard_port(own) {
        let ctx = host.context(Purpose::Report)?;
        port = underlay::own_port(&ctx, &own.fabric, asked.port)?;
    }
    asked.apply(host.state_dir(), own)?;
    Membership::change(host.state_dir(), |own| own.fixed.port = port)?;
    let own = Membership::read(host.state_dir())?.ok_or_else(crate::no_fabric)?;
    host.switch(&own, host.setup()?, 0)
}
