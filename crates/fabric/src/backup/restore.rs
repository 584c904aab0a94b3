//! `netpipe fabric restore`: makes a new store from a backup, with this host as its manager.
//!
//! The store is built in a directory and on ports of its own, so that no host sees a part of it, and a failure changes
//! nothing. The other hosts hear of it from this host's controller, and then give back what they have made since.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::file::Backup;
use super::import::Contents;
use super::survey::{self, Answers, Knowledge};
use crate::admin::{self, Admin};
use crate::ca::{self, Ca, Files};
use crate::enter::{self, Entered, Host, UnderlayOptions};
use crate::pki::PublicKey;
use crate::wire::Application;
use crate::{admit, init, join, listener, member, process, recover, underlay};
use netpipe_base::{Context as _, Error, Result, now};
use netpipe_context::HostOptions;
use netpipe_context::records::membership::{self, File, Membership};
use netpipe_context::records::removed;
use netpipe_registry::fabric::{self, FabricRecord, Hosts, NodeRecord, VtepRecord};
use netpipe_registry::host;
use netpipe_registry::record::VERSION;
use netpipe_registry::trust::RemovalRecord;
use netpipe_spec::{Hex32, shown};
use netpipe_sys::patience::tell;
use netpipe_sys::signal::Interrupt;

/// How long the command waits for the hosts that have answered to use the new store.
const RETURN_TIMEOUT: Duration = Duration::from_secs(20);

const PAUSE: Duration = Duration::from_millis(50);

pub struct Restored {
    pub entered: Entered,
    /// When the backup was made, in seconds since 1970.
    pub backup_at: u64,
    /// The hosts that do not use the new store yet.
    pub missing: Vec<String>,
}

pub fn restore(
    options: &HostOptions,
    path: &Path,
    asked: UnderlayOptions,
    interrupt: &Interrupt,
) -> Result<Restored> {
    let unchanged = |error: Error| {
        if error.hints().iter().any(|hint| hint.starts_with(IN_ETCD)) {
            error
        } else {
            error.hint("nothing has changed")
        }
    };
    let backup = Backup::read(path).map_err(unchanged)?;
    let host = Host::open(options, interrupt)?;
    let stage = Stage::new(&host, &backup).map_err(unchanged)?;
    tell("asking the other hosts, and building the store from the backup");
    let prepared = stage.prepare(asked).map_err(unchanged)?;
    tell("switching this host to the restored store");
    let entered = match &host.membership {
        Some(_) => stage.switch_member(&prepared.own)?,
        None => stage.enter(&prepared)?,
    };
    tell("waiting for the other hosts to reconnect");
    Ok(Restored {
        missing: await_hosts(&entered, &prepared.answered)?,
        backup_at: backup.taken,
        entered,
    })
}

/// An etcd cannot be built aside.
const IN_ETCD: &str = "the etcd may have a part of the backup; run the same command again";

const UNFINISHED: &str = "the store is restored; to finish, run: netpipe fabric init";

/// A state directory of its own, in which this host is a manager of the backup's fabric. Dropping it removes it.
struct Stage<'a> {
    host: &'a Host<'a>,
    backup: &'a Backup,
    directory: PathBuf,
    ca: Ca,
    key: rcgen::KeyPair,
}

/// A complete store, and what this host needs to use it.
struct Prepared {
    own: Membership,
    /// The private key of a new host.
    wireguard: Option<Hex32>,
    brought: usize,
    answered: BTreeSet<String>,
}

impl Drop for Stage<'_> {
    fn drop(&mut self) {
        let _ = membership::remove_all(&self.directory);
    }
}

impl<'a> Stage<'a> {
    fn new(host: &'a Host<'a>, backup: &'a Backup) -> Result<Self> {
        let (ca, directory) = (usable_ca(host, backup)?, host.state_dir().join("restore"));
        membership::remove_all(&directory)?;
        let made = std::fs::DirBuilder::new().mode(0o700).create(&directory);
        made.or_cannot("create", &directory)?;
        let stage = Self {
            host,
            backup,
            directory,
            ca,
            key: host.key()?,
        };
        let no_key = || Error::failed("the backup is damaged: it does not have the CA's key");
        let authority = stage.ca.authority()?.ok_or_else(no_key)?;
        let (directory, key) = (&stage.directory, PublicKey::from_pair(&stage.key));
        File::Key.write(directory, stage.key.serialize_pem())?;
        stage.ca.install(directory)?;
        File::ManagerCertificate.write(
            directory,
            authority.for_manager(&key, [127, 0, 0, 1].into())?,
        )?;
        if let Some(credentials) = backup.etcd.clone() {
            credentials.save(directory)?;
        }
        Ok(stage)
    }

    fn key(&self) -> Hex32 {
        PublicKey::from_pair(&self.key).digest()
    }

    fn prepare(&self, asked: UnderlayOptions) -> Result<Prepared> {
        let (host, backup, state_dir) = (self.host, self.backup, self.host.state_dir());
        let known = Knowledge {
            fabric: backup.fabric.clone(),
            moment: backup.moment(),
            hosts: backup.hosts(),
            removed: backup.removed(),
        };
        let own = host
            .membership
            .iter()
            .map(|own| (self.key(), Knowledge::read(state_dir, own)));
        let answers = survey::ask_all(&self.directory, &self.ca, &known, own.collect())?;
        let (hosts, removed) = survey::merge(&known, &answers);
        let answered = answers.keys().filter_map(|key| hosts.with_key(*key));
        let answered: BTreeSet<_> = answered.map(|(name, _)| name.to_owned()).collect();
        let mut own = match &host.membership {
            Some(own) => self.changed(own, asked)?,
            None => self.newcomer(&hosts, asked)?,
        };
        join::refuse_other_store(host, &own)?;
        if own.etcd.is_none() {
            self.refuse_working_store(&own, &hosts)?;
        }
        let generations = answers.values().map(|answer| answer.fabric.generation);
        own.fabric.generation = generations.fold(own.fabric.generation, u64::max);
        own.fabric.begin_epoch(own.address, now());
        own.votes = own.etcd.is_none();
        let mut contents = Contents {
            backup,
            hosts,
            removed,
            ca: self.ca.digest()?,
            newcomer: None,
        };
        let wireguard = self.add_own(&own, &answered, &mut contents)?;
        host.alone.interrupt.check()?;
        if own.etcd.is_some() {
            self.fill_etcd(&own, &contents, &answers)?;
        } else {
            self.fill_member(&own, &contents)?;
        }
        let brought = contents
            .newcomer
            .map_or(0, |own| enter::count(&own.records));
        Ok(Prepared {
            own,
            wireguard,
            brought,
            answered,
        })
    }

    /// The membership of a host of the fabric, with `--advertise` and `--mtu`.
    fn changed(&self, own: &Membership, asked: UnderlayOptions) -> Result<Membership> {
        own.write(&self.directory)?;
        asked.apply(&self.directory, own)?;
        let own = Membership::read(&self.directory)?.filter(|own| !own.behind_nat);
        own.ok_or_else(|| {
            Error::failed("this host is behind NAT, so other hosts cannot reach a store on it")
                .hint(
                    "run this on a host that they can reach, or pass such an address to \
                    --advertise",
                )
        })
    }

    /// The membership of a host that is in no fabric. If the backup has its name, it takes that host's place.
    fn newcomer(&self, hosts: &Hosts, asked: UnderlayOptions) -> Result<Membership> {
        let (name, fabric) = (&self.host.alone.host, &self.backup.fabric);
        let peers = hosts
            .0
            .iter()
            .filter(|(other, (_, vtep))| *other != name && !vtep.behind_nat);
        let peers: Vec<_> = peers
            .map(|(_, (_, vtep))| (vtep.address, vtep.mtu))
            .take(32)
            .collect();
        let addresses: Vec<_> = peers.iter().map(|(ip, _)| *ip).collect();
        let ipv6 = fabric.managers.iter().any(IpAddr::is_ipv6);
        let source =
            || underlay::source_towards(&addresses, ipv6)?.map_or_else(underlay::first_address, Ok);
        let (local, address) = asked.addresses(source)?;
        if local.is_ipv6() != ipv6 {
            return Err(Error::usage(format!(
                "{local} has another IP version than the fabric's addresses"
            ))
            .hint("pass an address of the fabric's IP version to --advertise"));
        }
        let mtu = asked.mtu.map_or_else(|| underlay::mtu(local, &peers), Ok)?;
        let used: BTreeSet<_> = hosts.0.values().map(|(node, _)| node.number).collect();
        let free = admit::free_number(&used, now());
        let number = hosts.0.get(name).map(|(node, _)| node.number).or(free);
        Ok(Membership {
            etcd: self.backup.etcd.as_ref().map(|it| it.etcd.clone()),
            number: number
                .ok_or_else(|| Error::conflict("the fabric has no room for another host"))?,
            address,
            fixed: asked.fixed(self.host, fabric, local)?,
            ..Membership::new(fabric.clone(), name, local, mtu)
        })
    }

    /// A store that works has later data than any backup.
    fn refuse_working_store(&self, own: &Membership, hosts: &Hosts) -> Result<()> {
        let others = hosts.0.values().filter(|(_, vtep)| !vtep.behind_nat);
        let others: Vec<_> = others.map(|(_, vtep)| vtep.address).collect();
        let answers = |some| own.members_answer(&self.directory, File::ManagerCertificate, some);
        if others.chunks(64).flat_map(answers).any(|does| does)
            || self.host.membership.is_some() && recover::is_store_up(self.host)?
        {
            return Err(works());
        }
        Ok(())
    }

    /// Makes this host the manager among the hosts. Returns the WireGuard key of a new host.
    fn add_own(
        &self,
        own: &Membership,
        answered: &BTreeSet<String>,
        contents: &mut Contents<'_>,
    ) -> Result<Option<Hex32>> {
        let (name, key) = (&own.name, self.key());
        let node = NodeRecord {
            version: VERSION,
            number: own.number,
            key,
            manager: true,
            member: None,
        };
        if contents.removed.0.contains_key(&key) {
            return Err(removed::error());
        }
        let before = contents.hosts.0.remove(name);
        if self.host.membership.is_some() {
            let (_, vtep) = before
                .filter(|(before, _)| before.key == key)
                .ok_or_else(removed::error)?;
            let vtep = VtepRecord {
                address: own.address,
                behind_nat: false,
                ..vtep
            };
            contents.hosts.0.insert(name.clone(), (node, vtep));
            return Ok(None);
        }
        if let Some((before, vtep)) = before.filter(|(before, _)| before.key != key) {
            if answered.contains(name) {
                return Err(Error::conflict(format!(
                    "the fabric's host `{}` runs, at {}",
                    shown(name),
                    vtep.address
                ))
                .hint("run this there, or give this host another name: --host-name NAME"));
            }
            let removal = RemovalRecord {
                version: VERSION,
                name: name.clone(),
                address: Some(vtep.address),
                at: now(),
            };
            contents.removed.0.insert(before.key, removal);
        }
        let (vtep, wireguard) = enter::vtep(&self.host.alone, own)?;
        contents.hosts.0.insert(name.clone(), (node, vtep.clone()));
        contents.newcomer = Some(Application {
            vtep,
            records: self.host.records()?,
        });
        Ok(wireguard)
    }

    /// Runs a member in the stage until it has the contents. The controller corrects its address later.
    fn fill_member(&self, own: &Membership, contents: &Contents<'_>) -> Result<()> {
        let mut staged = own.clone();
        staged.address = own.loopback();
        staged.fabric = FabricRecord {
            control_port: unused_ports(own.local)?,
            managers: Vec::new(),
            ..staged.fabric
        };
        let (admin, _member) = init::open_new_store(self.host, &self.directory, &staged)?;
        admin.enable_auth()?;
        admin.import(contents, own)
    }

    fn fill_etcd(
        &self,
        own: &Membership,
        contents: &Contents<'_>,
        answers: &Answers,
    ) -> Result<()> {
        // A host of the fabric may have later credentials than the backup.
        let files = match self.host.membership {
            Some(_) => self.host.state_dir(),
            None => self.directory.as_path(),
        };
        let remote = admin::remote(files, own, self.host.alone.records.remote())?;
        let admin = Admin::open(&remote, false)?;
        let (stored, agents) = (admin.hosts()?, host::agents(&admin.kv)?);
        // An interrupted restore leaves this host a manager without the CA's key.
        let runs = |name: &String, node: &NodeRecord| {
            if node.key == self.key() {
                File::CaKey.path(self.host.state_dir()).exists()
            } else {
                answers.contains_key(&node.key) || agents.contains_key(name)
            }
        };
        let mut hosts = stored.0.iter();
        let is_in_use = hosts.any(|(name, (node, _))| {
            (node.manager || *name == own.name && node.key != self.key()) && runs(name, node)
        });
        let is_known = |ca: Hex32| ca == contents.ca || self.ca.succeeds(ca);
        match fabric::record(&admin.kv)? {
            Some(other) if other.id != own.fabric.id => {
                Err(Error::conflict("the etcd has another fabric").hint(
                    "if all its hosts are permanently lost: netpipe kv del --prefix \
                        /netpipe/v1/fabric/",
                ))
            }
            Some(_) if is_in_use => Err(works()),
            Some(_) if !is_known(admin.ca()?.digest) => Err(survey::replaced_ca()),
            _ => {
                let imported = admin.import(contents, own);
                imported.map_err(|error| error.hint(IN_ETCD))
            }
        }
    }

    fn move_member(&self, to: File) -> Result<()> {
        let from = File::Member.path(&self.directory);
        let to = to.path(self.host.state_dir());
        std::fs::rename(from, &to).or_cannot("create", &to)
    }

    /// Hands the new store to the controller of a host that is in the fabric. The change of the membership decides.
    fn switch_member(&self, own: &Membership) -> Result<Entered> {
        let state_dir = self.host.state_dir();
        if own.votes {
            File::RestoredMember.remove(state_dir)?;
            self.move_member(File::RestoredMember)?;
        }
        self.ca.install(state_dir)?;
        Membership::change(state_dir, |stored| {
            *stored = Membership {
                is_member_superseded: own.votes,
                ..own.clone()
            };
        })?;
        let has_switched = || {
            Membership::read(state_dir).map(|own| own.is_none_or(|own| !own.is_member_superseded))
        };
        process::start(state_dir)?;
        let deadline = Interrupt::default().deadline(RETURN_TIMEOUT, PAUSE);
        while !has_switched()? && deadline.wait()? {}
        join::resume(self.host, own, UnderlayOptions::default())
            .map_err(|error| error.hint(UNFINISHED))
    }

    /// Takes a new host into the fabric, as `init` does.
    fn enter(&self, prepared: &Prepared) -> Result<Entered> {
        let Prepared { own, wireguard, .. } = prepared;
        let (host, state_dir) = (self.host, self.host.state_dir());
        let work = || {
            let setup = host.setup()?;
            File::Key.write(state_dir, self.key.serialize_pem())?;
            self.ca.install(state_dir)?;
            let authority = self.ca.authority()?;
            authority.map_or(Ok(()), |authority| {
                Files::lock(state_dir)?.sign_due(&authority, own)
            })?;
            wireguard.map_or(Ok(()), |key| {
                File::WireguardKey.write(state_dir, key.to_string())
            })?;
            if let Some(credentials) = self.backup.etcd.clone() {
                credentials.save(state_dir)?;
            } else {
                member::set_aside(state_dir)?;
                self.move_member(File::Member)?;
            }
            host.switch(own, setup, prepared.brought)
        };
        let failed = |error: Error| {
            // Other hosts may follow the new store already, so it must stay.
            if File::Membership.path(state_dir).exists() {
                error.hint(UNFINISHED)
            } else if own.etcd.is_some() {
                let _ = host.forget();
                error.hint(IN_ETCD)
            } else {
                host.undone(error, Ok(()))
            }
        };
        work().map_err(failed)
    }
}

fn works() -> Error {
    Error::conflict("the fabric's store works, so there is nothing to restore")
        .hint("see `netpipe fabric status` on a manager; a new host joins with a token from `netpipe fabric token`")
}

/// The CA that the other hosts trust: a manager's own, which may be later than the backup's.
fn usable_ca(host: &Host<'_>, backup: &Backup) -> Result<Ca> {
    let Some(own) = &host.membership else {
        return Ok(backup.ca.clone());
    };
    if own.fabric.id != backup.fabric.id {
        return Err(
            Error::conflict("the backup is of another fabric than this host's").hint(
                "specify a backup of this fabric, or remove this host from its fabric first: \
                 netpipe fabric leave",
            ),
        );
    }
    if removed::own(host.state_dir()) {
        return Err(removed::error());
    }
    let (ca, trusted) = (Ca::read(host.state_dir())?, ca::trusted(host.state_dir())?);
    if backup.ca.digest()? == trusted || backup.ca.succeeds(trusted) {
        Ok(backup.ca.clone())
    } else if ca.key.is_some() {
        Ok(ca)
    } else {
        Err(survey::replaced_ca())
    }
}

/// A control port whose next two ports are free.
fn unused_ports(local: IpAddr) -> Result<u16> {
    let attempt = || {
        let first = listener::bind(local, 0).ok()?;
        let port = first.local_addr().ok()?.port();
        listener::bind(local, port.checked_add(1)?)
            .ok()
            .map(|_| port - 1)
    };
    let port = (0..100).find_map(|_| attempt());
    port.ok_or_else(|| Error::failed("no TCP port is free"))
}

/// Waits for the agents of the hosts that are known to run, and returns all hosts that are still missing.
fn await_hosts(Entered { ctx, .. }: &Entered, running: &BTreeSet<String>) -> Result<Vec<String>> {
    let deadline = ctx.interrupt.deadline(RETURN_TIMEOUT, PAUSE);
    let missing = || {
        let kv = ctx.records.kv()?;
        let (hosts, agents) = (Hosts::read(kv)?.0.into_keys(), host::agents(kv)?);
        let missing = hosts.filter(|name| *name != ctx.host && !agents.contains_key(name));
        Ok::<Vec<_>, Error>(missing.collect())
    };
    let mut last = missing()?;
    while last.iter().any(|name| running.contains(name)) && deadline.wait().unwrap_or(false) {
        // The voters change meanwhile, and a request may fail.
        last = missing().unwrap_or(last);
    }
    Ok(last)
}
