//! The steps that `init` and `join` share: reading the host's records, preparing its VTEP, and switching to the
//! fabric's store.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use crate::{listener, pki, process, underlay};
use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_context::records::membership::{self, File, Fixed, Membership};
use netpipe_context::{Context, HostOptions, Purpose, agent, settings_file};
use netpipe_exec::{fault, overlay};
use netpipe_host::firewall;
use netpipe_host::setup::{self, Places, Plan, systemd};
use netpipe_host::transfer::merge::is_imported;
use netpipe_registry::fabric::{FabricRecord, Hosts, NodeRecord, VtepRecord};
use netpipe_registry::record::VERSION;
use netpipe_registry::{host, keys};
use netpipe_spec::{Hex32, shown};
use netpipe_store::local::taken::was_taken;
use netpipe_store::{Kv as _, LocalKv};
use netpipe_sys::capability::{self, Capability};
use netpipe_sys::lock::{self, Lock};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::hub::peers;
use netpipe_tenants::{Part, Scope, lookup, mesh};

/// How long to wait for a store that was just started.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The options `--advertise` and `--mtu`, and `--port` for this host alone.
#[derive(Debug, Clone, Copy, Default)]
pub struct UnderlayOptions {
    pub advertise: Option<IpAddr>,
    pub mtu: Option<u32>,
    pub port: Option<u16>,
}

pub struct Entered {
    /// A context on the fabric's store.
    pub ctx: Context,
    /// Whether the host was in no fabric before.
    pub is_new: bool,
    /// The number of attachments and networks that were imported from the host.
    pub brought: usize,
    /// Whether systemd keeps its agent running.
    pub has_units: bool,
}

/// A host that is entering or leaving a fabric. Its lock excludes any other `init`, `join` or `leave`.
pub(super) struct Host<'o> {
    pub options: &'o HostOptions,
    /// A context that ignores the fabric.
    pub alone: Context,
    pub membership: Option<Membership>,
    _lock: Lock,
}

impl<'o> Host<'o> {
    /// Opens a host that is to enter a fabric, after finishing a `leave` that was killed.
    pub fn open(options: &'o HostOptions, interrupt: &Interrupt) -> Result<Self> {
        let host = Self::as_it_is(options, interrupt)?;
        if host.membership.is_none() && crate::leave::finish(&host)? {
            host.forget()?;
        }
        Ok(host)
    }

    pub fn as_it_is(options: &'o HostOptions, interrupt: &Interrupt) -> Result<Self> {
        if !capability::effective()?.contains(&Capability::NetAdmin) {
            return Err(
                Error::failed("no permission to set up this host for a fabric").hint("run as root"),
            );
        }
        let mut settings = options.completed()?.without_fabric()?;
        settings.state_dir = std::path::absolute(&settings.state_dir)
            .or_failed(|| "cannot find the state directory".into())?;
        let _lock = lock::take(&settings.state_dir, "fabric", "", interrupt)?;
        let membership = Membership::read(&settings.state_dir)?;
        if let Some(own) = &membership {
            settings.host_name = Some(own.name.clone());
        } else if settings.remote.is_none() && was_taken(&settings.state_dir) {
            return Err(
                Error::conflict("a member of `netpipe kv serve` has this host's records").hint(
                    "specify that store with --kv, or stop the member and run: netpipe kv \
                     take-back",
                ),
            );
        }
        let alone = settings.context(Purpose::Claim, interrupt.clone())?;
        Ok(Self {
            options,
            alone,
            membership,
            _lock,
        })
    }

    pub fn state_dir(&self) -> &Path {
        &self.alone.state_dir
    }

    /// A new context that, unlike `alone`, uses the fabric's store if the host is a member.
    pub fn context(&self, purpose: Purpose) -> Result<Context> {
        self.options.context(purpose, self.alone.interrupt.clone())
    }

    /// The records in the host's local store; none if the host has moved to a shared store.
    pub fn records(&self) -> Result<Vec<(String, String)>> {
        self.alone.records.refuse_second_registry()?;
        if was_taken(self.state_dir()) || self.alone.records.copy().is_some() {
            return Ok(Vec::new());
        }
        let (kv, name) = (LocalKv::open_read_only(self.state_dir()), &self.alone.host);
        if let Some(other) = host::names(&kv)?.into_iter().find(|other| other != name) {
            let other = shown(&other);
            return Err(Error::conflict(format!(
                "this host's records have the name `{other}`, and it would join as `{name}`"
            ))
            .hint(format!(
                "pass --host-name {other}, or remove those records: netpipe host del {other}"
            )));
        }
        let all = kv
            .prefix(&keys::all())?
            .into_iter()
            .filter(|pair| is_imported(name, &pair.key));
        let text = |bytes| {
            String::from_utf8(bytes)
                .or_failed(|| "a record is not valid text: see `netpipe check`".into())
        };
        all.map(|pair| Ok((text(pair.key)?, text(pair.value)?)))
            .collect()
    }

    /// The host's key from an interrupted join, or a new one.
    pub fn key(&self) -> Result<rcgen::KeyPair> {
        pki::read_key(File::Key, self.state_dir()).or_else(|_| pki::new_key())
    }

    /// The plan of `netpipe setup`. `None` if the host's settings name another state directory.
    pub fn setup(&self) -> Result<Option<Plan>> {
        let root = settings_file::root(self.options.own_directory());
        let places = Places::below(&root);
        let configured = settings_file::SettingsFile::below(&root)?
            .options
            .directory();
        if places.is_host
            && self
                .options
                .state_dir
                .as_ref()
                .is_some_and(|given| *given != configured)
        {
            return Ok(None);
        }
        // The store's address comes from the fabric's files, not from the settings.
        let options = HostOptions {
            remote: Default::default(),
            ..self.options.clone()
        };

        Plan::new(&options, None, false, places, self.alone.interrupt.clone()).map(Some)
    }

    /// Switches this host to the fabric's store. After a failure, [`Host::forget`] undoes that.
    pub fn switch(&self, own: &Membership, setup: Option<Plan>, brought: usize) -> Result<Entered> {
        let state_dir = self.state_dir();
        self.alone.interrupt.check()?;
        if self.membership.is_none() {
            own.write(state_dir)?;
        }
        fault::point("the membership")?;
        let ctx = self.context(Purpose::Claim)?;
        let has_units = setup.as_ref().is_some_and(|it| it.places.is_host) && systemd::runs();
        if agent::process(state_dir).is_none() || !has_units {
            process::start(state_dir)?;
        }
        let ctx = await_store(&ctx)?;
        netpipe_tenants::converge(&ctx, Scope::Part(&Part::Hub))?;
        if let Some(plan) = setup {
            let was_running = agent::process(state_dir).is_some();
            plan.run(has_units)?;
            for text in plan.ctx.warnings() {
                ctx.warn(text);
            }
            if has_units && !was_running {
                // The agent restarts the controller in its own unit, where a logout does not kill it.
                process::stop(state_dir)?;
                await_store(&ctx)?;
            }
        }
        follow(&ctx);
        underlay::warn_of_older_hosts(&ctx, own);
        firewall::warn(&ctx, |survey| {
            survey.fabric(mesh::hosts(&ctx)?)?;
            let served = lookup::networks(&ctx)?;
            let mut names = served.networks.keys();
            names.try_for_each(|name| {
                netpipe_tenants::firewall::outbound_access(survey, &served, name)
            })
        });
        Ok(Entered {
            ctx,
            is_new: self.membership.is_none(),
            brought,
            has_units,
        })
    }

    /// Removes the membership from this host, and switches back to the local store.
    pub fn forget(&self) -> Result<()> {
        let state_dir = self.state_dir();
        let had_membership = self.membership.is_some() || File::Membership.path(state_dir).exists();
        if had_membership {
            self.alone.records.end_membership()?;
        }
        process::stop(state_dir)?;
        membership::remove_all(&membership::directory(state_dir))?;
        // A command that was killed may have left the hub.
        if had_membership || lookup::has_hub(&self.alone)? {
            let ctx = self.alone.uninterruptible();
            follow(&ctx);
            ctx.warnings()
                .into_iter()
                .for_each(|text| self.alone.warn(text));
        }
        Ok(())
    }

    /// Undoes the local changes, and adds a hint on whether that and the remote rollback succeeded.
    pub fn undone(&self, error: Error, remote_rollback: Result<()>) -> Error {
        match remote_rollback.and(self.forget()) {
            Ok(()) if error.hints().iter().any(|hint| hint.starts_with("nothing")) => error,
            Ok(()) => error.hint("nothing has changed"),
            Err(why) => error.hint(format!("not all was taken back: {why}")),
        }
    }
}

/// Checks that the ports are free and the kernel has the transport. Returns the host's VTEP and its private
/// WireGuard key.
pub(super) fn vtep(ctx: &Context, own: &Membership) -> Result<(VtepRecord, Option<Hex32>)> {
    ctx.require_kernel()?;
    let control_port = own.fabric.control_port;
    let last_port = match own.etcd {
        None => own.fabric.peer_port(),
        Some(_) => control_port,
    };
    for port in control_port..=last_port {
        listener::bind(own.local, port)?;
    }
    let private = peers::new_key()?;
    let mut vtep = VtepRecord {
        version: VERSION,
        address: own.address,
        mtu: own.mtu,
        wireguard: None,
        behind_nat: own.behind_nat,
        leaving: false,
        member_fails: false,
        subnets: underlay::subnets()?,
        addresses: underlay::own_addresses()?,
        // The controller corrects this if the CA has been replaced.
        ca: Some(own.fabric.id),
        port: underlay::wireguard_port(own),
        local: underlay::translated(own),
        hears: BTreeSet::new(),
    };
    let dummy_peer = NodeRecord {
        version: VERSION,
        number: own.number + 1,
        key: private,
        manager: false,
        member: None,
    };
    let hub = netpipe_tenants::hub::wanted::hub(
        &own.overlay(),
        &Hosts([(String::new(), (dummy_peer, vtep.clone()))].into()),
        netpipe_spec::StoreId::random(),
    );
    for tunnel in &hub.tunnels {
        vtep.wireguard = overlay::attempt(tunnel, private)?.or(vtep.wireguard);
    }
    let private = vtep.wireguard.map(|_| private);
    Ok((vtep, private))
}

/// Waits until the store responds, and returns a context for it.
pub(super) fn await_store(like: &Context) -> Result<Context> {
    // A voter's own member may still be starting. Other hosts only wait for an election or a busy manager.
    let votes = like.membership.as_ref().is_some_and(|own| own.votes);
    let timeout = START_TIMEOUT / if votes { 1 } else { 4 };
    let deadline = like.interrupt.deadline(timeout, Duration::from_millis(20));
    loop {
        let ctx = like.reopen(like.interrupt.clone());
        // A starting member refuses connections at once, so a short timeout is enough.
        let asked = match &ctx.records.config().remote {
            Some(remote) => remote.open(&ctx.host, Some(START_TIMEOUT / 10)).map(drop),
            None => Ok(()),
        };
        match asked.and_then(|()| Hosts::read(ctx.records.kv()?)) {
            Ok(_) => return Ok(ctx),
            Err(error) if error.kind() == Kind::Unreachable && deadline.wait()? => {}
            Err(error) => return Err(with_port_hint(&ctx, error)),
        }
    }
}

fn with_port_hint(ctx: &Context, error: Error) -> Error {
    let own = ctx.membership.as_ref().filter(|own| own.etcd.is_none());
    match own.filter(|_| error.kind() == Kind::Unreachable) {
        Some(own) if !own.votes => error.hint_instead(format!(
            "open TCP ports {} and {} on the managers",
            own.fabric.client_port(),
            own.fabric.peer_port()
        )),
        _ => error,
    }
}

/// Brings the host's routers and devices to the store that it has now. The agent or `check --repair` does
/// what fails here.
pub(super) fn follow(ctx: &Context) {
    if let Err(error) = netpipe_tenants::converge(ctx, Scope::Host) {
        ctx.warn(format!(
            "the host did not follow: {error}; see `netpipe check`"
        ));
    }
    setup::refresh(ctx);
    ctx.records.refresh_copy(&Ok(()));
}

/// The number of attachments and networks among records.
pub(super) fn count(records: &[(String, String)]) -> usize {
    let keys = records.iter().map(|(key, _)| key.as_bytes());
    keys.filter(|key| keys::parse_attachment(key).is_some() || keys::parse_network(key).is_some())
        .count()
}

impl UnderlayOptions {
    /// Returns the local source address and the advertised address. `source` gives the kernel's choice.
    pub(super) fn addresses(
        &self,
        source: impl FnOnce() -> Result<IpAddr>,
    ) -> Result<(IpAddr, IpAddr)> {
        let Some(address) = self.advertise else {
            return source().map(|local| (local, local));
        };
        if !underlay::is_usable(address) {
            return Err(Error::usage(format!("other hosts cannot reach {address}"))
                .hint("pass an address that they can reach to --advertise"));
        }
        let local = if underlay::is_own(address)? {
            address
        } else {
            source()?
        };
        if local.is_ipv6() == address.is_ipv6() {
            Ok((local, address))
        } else {
            Err(Error::usage(format!(
                "{address} is not an address of this host, and has another IP version than {local}"
            )))
        }
    }

    /// What a new host with the source address `local` keeps to.
    pub(super) fn fixed(
        &self,
        host: &Host<'_>,
        fabric: &FabricRecord,
        local: IpAddr,
    ) -> Result<Fixed> {
        Ok(Fixed {
            is_given: self.advertise == Some(local),
            link: None,
            port: underlay::own_port(&host.alone, fabric, self.port)?,
        })
    }

    /// Applies the options of a repeated `init` or `join`.
    pub(super) fn apply(&self, state_dir: &Path, own: &Membership) -> Result<()> {
        let given = self
            .advertise
            .map(|_| self.addresses(|| Ok(own.local)))
            .transpose()?;
        if given.is_some_and(|(local, _)| local.is_ipv6() != own.local.is_ipv6()) {
            return Err(Error::usage(format!(
                "the fabric uses addresses of the same IP version as {}",
                own.address
            )));
        }
        let changed = Membership::change(state_dir, |own| {
            if let Some((local, address)) = given {
                (own.local, own.chosen.0, own.address) = (local, local, address);
                own.behind_nat = false;
                (own.fixed.is_given, own.fixed.link) = (local == address, None);
            }
            if let Some(mtu) = self.mtu {
                (own.mtu, own.chosen.1) = (mtu, mtu);
            }
        });
        changed.map(drop)
    }
}
