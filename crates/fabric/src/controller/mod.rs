//! The process that keeps a host in its fabric: its address, its certificates, its role and its member.
//!
//! It is level-triggered: changes in the store or the kernel, and the exit of the member, only wake it.

mod address;
mod certificates;
mod etcd_files;
mod hearing;
mod member;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::mpsc::{self, SyncSender};
use std::time::{Duration, Instant};

use crate::admin::{self, Admin};
use crate::answer::Handler;
use crate::backup::daily::{self, Daily};
use crate::member::{self as data, MemberProcess};
use crate::seek::Seeker;
use crate::standing::Inquirer;
use crate::underlay::Publisher;
use crate::{listener, manage, process};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::records::membership::{File, Membership};
use netpipe_context::records::removed;
use netpipe_context::{HostOptions, Remote};
use netpipe_registry::fabric::{FabricRecord, Hosts, NodeRecord};
use netpipe_registry::keys;
use netpipe_registry::record::decode;
use netpipe_store::{Cache, KeyRange};
use netpipe_sys::events::RouteEvents;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{watch, watchdog};
use netpipe_tenants::mesh;

/// The interval between rounds: while the managers change, after a failure, on a manager (which times unreachable
/// hosts), and on any other host.
const BUSY: Duration = Duration::from_millis(100);
const FAILED: Duration = Duration::from_secs(1);
const MANAGING: Duration = Duration::from_secs(5);
const IDLE: Duration = Duration::from_mins(10);

/// Caches of the fabric's records and, on a manager, of the agents. A single watch would also receive all keys
/// between the two prefixes.
struct View {
    remote: Remote,
    /// The certificate with which the watches connected. They must reconnect after a renewal.
    certificate: String,
    started: Instant,
    hosts: Cache,
    agents: Option<Cache>,
}

struct Controller {
    state_dir: PathBuf,
    /// The external etcd from the host's settings, if the fabric uses one.
    etcd: Option<Remote>,
    refused_files: Option<etcd_files::RefusedFiles>,
    wake: SyncSender<()>,
    view: Option<View>,
    /// The last known hosts.
    hosts: Hosts,
    member: Option<(MemberProcess, Instant)>,
    health: member::Health,
    admin: Option<Admin>,
    publisher: Publisher,
    seeker: Seeker,
    daily: Daily,
    inquirer: Inquirer,
    hearing: hearing::Hearing,
    timers: manage::Timers,
}

/// Runs until a signal arrives, or the host is in no fabric any more.
pub fn run(options: &HostOptions, interrupt: &Interrupt) -> Result<()> {
    let settings = options.settings()?;
    let state_dir = settings.state_dir;
    let own = Membership::read(&state_dir)?.ok_or_else(crate::no_fabric)?;
    let Some(_only) = process::claim(&state_dir)? else {
        return Ok(());
    };
    let etcd = settings
        .remote
        .filter(|_| own.etcd.is_some() && settings.membership.is_some());
    let (wake, woken) = mpsc::sync_channel(1);
    let listener = listener::bind(own.local, own.fabric.control_port)?;
    let waker = wake.clone();
    let handler = Handler {
        state_dir: state_dir.clone(),
        etcd: etcd.clone(),
        wake: Box::new(move || _ = waker.try_send(())),
    };
    listener::serve(listener, move |tcp| handler.answer(tcp));
    wake_at_events(&state_dir, &own, interrupt.clone(), wake.clone())?;
    let hosts = mesh::saved(&state_dir)
        .map(|mesh| mesh.hosts)
        .unwrap_or_default();
    let mut controller = Controller {
        inquirer: Inquirer::start(state_dir.clone()),
        state_dir,
        etcd,
        wake,
        refused_files: None,
        view: None,
        hosts,
        member: None,
        health: member::Health::default(),
        admin: None,
        publisher: Publisher::default(),
        seeker: Seeker::default(),
        daily: Daily::default(),
        hearing: hearing::Hearing::default(),
        timers: manage::Timers::default(),
    };
    if data::has_data(&controller.state_dir) {
        controller.seek(&own, &BTreeSet::new(), FAILED);
    }
    let mut logged = Vec::new();
    while interrupt.check().is_ok()
        && let Some(own) = Membership::read(&controller.state_dir)?
    {
        let (pause, errors) = controller.round(own);
        let errors: Vec<_> = errors.iter().map(ToString::to_string).collect();
        for error in errors.iter().filter(|error| !logged.contains(*error)) {
            tracing::warn!("{error}");
        }
        logged = errors;
        // Let a burst of events gather. A failure may itself cause events.
        std::thread::sleep(if logged.is_empty() { BUSY / 5 } else { BUSY });
        let end = Instant::now() + pause;
        while woken.recv_timeout(pause.min(watchdog::PULSE)).is_err() && Instant::now() < end {}
    }
    Ok(())
}

/// Wakes the controller on a signal, and when the host's addresses, its routes, its clock, the fabric's files or
/// etcd's certificates change.
fn wake_at_events(
    state_dir: &std::path::Path,
    own: &Membership,
    interrupt: Interrupt,
    wake: SyncSender<()>,
) -> Result<()> {
    use std::os::fd::AsFd as _;
    let cannot = || "cannot subscribe to the kernel's events".to_owned();
    let mut routes = RouteEvents::subscribe().or_failed(cannot)?;
    let files = watch::directory(&netpipe_context::records::membership::directory(state_dir))
        .or_failed(cannot)?;
    for sources in own.etcd.iter().map(|etcd| &etcd.sources) {
        let paths = [&sources.ca, &sources.certificate, &sources.key];
        for directory in paths.into_iter().flatten().filter_map(|path| path.parent()) {
            // If the directory is missing, a later round finds its files.
            let _ = files.add_watch(directory, watch::CHANGES);
        }
    }
    // A machine that resumes after months has expired certificates.
    let clock = watch::clock().or_failed(cannot)?;
    let waker = wake.clone();
    std::thread::spawn(move || {
        while clock.wait().is_ok() {
            let _ = waker.try_send(());
        }
    });
    std::thread::spawn(move || {
        while interrupt.check().is_ok()
            && interrupt
                .sleep(&[routes.as_fd(), files.as_fd()], None)
                .is_ok()
        {
            let events = files.read_events().unwrap_or_default();
            let mut names = events.into_iter().filter_map(|event| event.name);
            let is_other = |name: &[u8]| name.starts_with(b"mesh") || name.starts_with(b".");
            let is_own = names.any(|name| !is_other(name.as_encoded_bytes()));
            if routes.read().is_ok_and(|all| !all.is_empty()) || is_own {
                let _ = wake.try_send(());
            }
        }
        let _ = wake.try_send(());
    });
    Ok(())
}

impl Controller {
    /// Reconciles everything once. A failure in one part does not stop the others.
    fn round(&mut self, mut own: Membership) -> (Duration, Vec<Error>) {
        if removed::own(&self.state_dir) {
            self.inquirer.rest();
            (self.view, self.admin) = (None, None);
            return match self.withdraw(&mut own) {
                Ok(()) => (IDLE, vec![removed::error()]),
                Err(error) => (FAILED, vec![error]),
            };
        }
        let mut errors = Vec::new();
        errors.extend(self.follow_address(&mut own).err());
        errors.extend(
            etcd_files::copy_renewed_files(&self.state_dir, &own, &mut self.refused_files).err(),
        );
        errors.extend(self.renew(&own).err());
        errors.extend(self.keep_member(&mut own).err());
        let pause = self.follow_store(&mut own).unwrap_or_else(|error| {
            // The members may have changed.
            self.admin = None;
            errors.push(error);
            FAILED
        });
        let is_member_down = self.member.is_none() && data::has_data(&self.state_dir);
        if errors.is_empty() && !is_member_down {
            (pause, errors)
        } else {
            (pause.min(FAILED), errors)
        }
    }

    fn change(&self, own: &mut Membership, change: impl FnOnce(&mut Membership)) -> Result<()> {
        *own = Membership::change(&self.state_dir, change)?.ok_or_else(crate::no_fabric)?;
        Ok(())
    }

    /// Asks the hosts that are not known to use this store whether the fabric has a newer one.
    fn seek(&mut self, own: &Membership, live: &BTreeSet<String>, wait: Duration) {
        let hosts = self.hosts.0.iter();
        let hosts = hosts.filter(|(name, (_, vtep))| !live.contains(*name) && !vtep.behind_nat);
        let mut all: Vec<_> = own.other_managers().filter(|_| live.is_empty()).collect();
        for (name, (_, vtep)) in hosts {
            if *name != own.name && !all.contains(&vtep.address) {
                all.push(vtep.address);
            }
        }
        self.seeker
            .ask(&self.state_dir, own, &all, live.is_empty(), wait);
    }

    fn watch(&self, remote: &Remote, name: &str, prefix: Vec<u8>) -> Result<Cache> {
        let location = remote.location(keys::presence_mark(name));
        let cache = Cache::start(location, [KeyRange::prefix(prefix)])?;
        let wake = self.wake.clone();
        cache.subscribe(move |_, _| _ = wake.try_send(()));
        Ok(cache)
    }

    fn has_watched_for(&self, time: Duration) -> bool {
        let view = self.view.as_ref();
        view.is_some_and(|view| view.started.elapsed() >= time)
    }

    /// Reconciles the host with its records and, on the acting manager, the fabric too. Returns the time until the
    /// next round.
    fn follow_store(&mut self, own: &mut Membership) -> Result<Duration> {
        let remote = self
            .etcd
            .clone()
            .map_or_else(|| own.remote(&self.state_dir, File::Certificate), Ok)?;
        let certificate = File::Certificate.read(&self.state_dir)?;
        let kept = self.view.take().filter(|view| {
            view.remote.access.endpoints == remote.access.endpoints
                && view.certificate == certificate
        });
        let view = if let Some(view) = kept {
            view
        } else {
            self.admin = None;
            let hosts = self.watch(&remote, &own.name, keys::of_fabric())?;
            View {
                remote,
                certificate,
                started: Instant::now(),
                hosts,
                agents: None,
            }
        };
        let cache = self.view.insert(view).hosts.clone();
        self.follow_trust(own, &cache)?;
        if removed::own(&self.state_dir) {
            // The next round finds that out.
            return Ok(BUSY);
        }
        if !cache.is_current() {
            if self.has_watched_for(FAILED) {
                self.seek(own, &BTreeSet::new(), Duration::ZERO);
            }
            return self.resign_if_removed(own).map(|()| MANAGING);
        }
        let key = keys::fabric();
        let fabric = cache.read(|all| decode::<FabricRecord>(&key, &all.get(&key)?).ok());
        self.hosts = cache.read(|all| Hosts::of(all.prefix(&keys::of_fabric())));
        let Some((fabric, (node, vtep))) = fabric.zip(self.hosts.0.get(&own.name).cloned()) else {
            self.seek(own, &BTreeSet::new(), Duration::ZERO);
            return Err(Error::failed(
                "the fabric does not know this host: see `netpipe fabric status`",
            ));
        };
        let votes =
            own.etcd.is_none() && node.member.is_some() && fabric.managers.contains(&vtep.address);
        // An earlier release takes note of a later epoch, but keeps its member.
        let is_stale = fabric.epoch() < own.fabric.epoch()
            && own.etcd.is_none()
            && !own.fabric.managers.contains(&own.address)
            && data::has_data(&self.state_dir);
        self.change(own, |own| {
            own.follow(fabric);
            own.is_member_superseded |= is_stale;
            // A voter whose address has changed still votes until the list of managers is updated.
            let votes = votes || own.votes && node.manager && node.member.is_some();
            own.votes = votes && !own.is_member_superseded;
        })?;
        if own.is_member_superseded {
            return Ok(BUSY);
        }
        let member_fails = self.health.fails();
        let hears = self
            .hearing
            .update(&self.state_dir, own, &self.hosts, &vtep)?;
        self.publisher
            .publish(&cache, own, member_fails, &hears, &vtep)?;
        let pause = self.follow_role(own, &node, &cache)?;
        // The report of a failure ends by time.
        Ok(if member_fails {
            pause.min(MANAGING)
        } else {
            pause
        })
    }

    /// Gives up the manager role if a manager of an older release, which leaves no record of it, has removed this
    /// host. The store rejects a removed host, so another manager has to be asked.
    fn resign_if_removed(&mut self, own: &mut Membership) -> Result<()> {
        let state_dir = self.state_dir.clone();
        let is_manager = own.etcd.is_none() && File::CaKey.path(&state_dir).exists();
        // Nobody can have removed the only manager, which may just be waiting for its own member.
        let has_others = own.fabric.managers.iter().any(|ip| *ip != own.address);
        if !is_manager || !has_others || !self.has_watched_for(MANAGING) {
            return Ok(());
        }
        let Some(removal) = crate::removal(&state_dir, own) else {
            return Ok(());
        };
        self.withdraw(own).and(Err(removal))
    }

    /// Ends all that a removed host did for the fabric.
    fn withdraw(&mut self, own: &mut Membership) -> Result<()> {
        self.give_up_member("this host was removed")?;
        daily::remove_all(&self.state_dir, own)?;
        self.resign()?;
        self.change(own, |own| own.votes = false)
    }

    /// Deletes the CA's key and the certificate of a manager.
    fn resign(&self) -> Result<()> {
        File::ManagerCertificate.remove(&self.state_dir)?;
        File::CaKey.remove(&self.state_dir)
    }

    fn open_admin(&mut self, own: &Membership) -> Result<Admin> {
        let open = || {
            let remote = admin::remote(&self.state_dir, own, self.etcd.as_ref())?;
            Admin::open(&remote, own.etcd.is_none())
        };
        self.admin.take().map_or_else(open, Ok)
    }

    fn follow_role(
        &mut self,
        own: &mut Membership,
        node: &NodeRecord,
        cache: &Cache,
    ) -> Result<Duration> {
        let state_dir = self.state_dir.clone();
        let has_key = File::CaKey.path(&state_dir).exists();
        let is_obsolete = match node.member {
            None => File::Member.path(&state_dir).exists() || has_key && !node.manager,
            Some(id) => data::id(&state_dir).is_some_and(|old| old != id),
        };
        if (is_obsolete || self.is_recovering()) && self.claim_store(own)? {
            return Ok(BUSY);
        }
        if is_obsolete {
            // The cache may be stale, so confirm before giving anything up.
            cache.sync()?;
            let key = keys::node(&own.name);
            let stored: Option<NodeRecord> = cache.read(|all| decode(&key, &all.get(&key)?).ok());
            if stored.as_ref() != Some(node) {
                return Ok(BUSY);
            }
            self.give_up_member("the store no longer has it")?;
            self.change(own, |own| own.votes = false)?;
            if node.manager {
                // The next member begins with new data.
                self.health = member::Health::default();
            } else {
                // The backups have the CA's key too, but a failing store is the time when they are needed.
                if !self.health.has_failed() {
                    daily::remove_all(&state_dir, own)?;
                }
                self.resign()?;
            }
        }
        // Two managers of an earlier release can dismiss each other, and then nobody appoints a new one.
        if has_key && !is_obsolete && self.hosts.managers().next().is_none() {
            let appoint = |node: &mut NodeRecord| node.manager = true;
            self.open_admin(own)?
                .change(&keys::node(&own.name), appoint)?;
            return Ok(BUSY);
        }
        if !node.manager {
            self.view.iter_mut().for_each(|view| view.agents = None);
            return Ok(if own.behind_nat {
                hearing::INTERVAL
            } else {
                IDLE
            });
        }
        if !has_key {
            self.fetch_ca_key(own)?;
        }
        let admin = self.open_admin(own)?;
        if let Some(id) = node
            .member
            .filter(|_| self.member.is_none() && !data::has_data(&state_dir))
        {
            self.join_members(&admin, own, id)?;
        }
        let live = self.live(&own.name)?;
        if let Some(live) = &live {
            self.seek(own, live, Duration::ZERO);
        }
        let live = live.filter(|live| manage::acts(&own.name, &self.hosts, live));
        let is_busy = match live {
            Some(live) => self.timers.act(&admin, &state_dir, &own.name, &live)?,
            None => {
                self.timers.pause();
                false
            }
        };
        // A backup waits until the voters have settled.
        let remote = admin::remote(&state_dir, own, self.etcd.as_ref())?;
        let (etcd, daily) = (Some(&remote), &mut self.daily);
        if !is_busy && let Err(error) = daily.keep(&admin, etcd, &state_dir, own, &self.hosts) {
            tracing::warn!("cannot create the daily backup: {error}");
        }
        self.admin = Some(admin);
        Ok(if is_busy { BUSY } else { MANAGING })
    }

    /// The hosts whose agents are running, or `None` while that is unknown.
    fn live(&mut self, name: &str) -> Result<Option<BTreeSet<String>>> {
        let Some(mut view) = self.view.take() else {
            return Ok(None);
        };
        let agents = view
            .agents
            .take()
            .map_or_else(|| self.watch(&view.remote, name, keys::agents()), Ok)?;
        let prefix = keys::agents();
        let names = || {
            agents.read(|all| {
                all.prefix(&prefix)
                    .filter_map(|(key, _)| keys::parse_agent(key))
                    .collect()
            })
        };
        let live = agents.is_current().then(names);
        view.agents = Some(agents);
        self.view = Some(view);
        Ok(live)
    }
}
