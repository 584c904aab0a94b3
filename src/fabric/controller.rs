//! The process that keeps a host in its fabric: its address, its certificates, its role and its member.
//!
//! It is level-triggered. The store's changes, the kernel's and its member's end only wake it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::mpsc::{self, SyncSender};
use std::time::{Duration, Instant};

use super::address::{self, Publisher};
use super::admin::{self, Admin};
use super::answer::Desk;
use super::member::{self, Member};
use super::pki::{self, Authority, PublicKey};
use super::wire::{self, Renewal, Request};
use super::{listener, manage, process};
use crate::error::{Context as _, Error, Result};
use crate::ops::Remote;
use crate::ops::context::HostOptions;
use crate::ops::context::membership::{File, Membership};
use crate::registry::fabric::{FabricRecord, Hosts, NodeRecord};
use crate::registry::keys;
use crate::registry::record::decode;
use crate::sys::events::RouteEvents;
use crate::sys::signal::Interrupt;
use crate::sys::watch;
use netpipe_store::{Cache, KeyRange, Location};

/// The pause while a change of the managers is under way, that after a failure, that of a manager, who counts
/// the time of silent hosts, and that of any other host.
const BUSY: Duration = Duration::from_millis(100);
const FAILED: Duration = Duration::from_secs(1);
const MANAGING: Duration = Duration::from_secs(5);
const IDLE: Duration = Duration::from_mins(10);

/// A member that has run for so long has started well.
const STEADY: Duration = Duration::from_secs(15);

/// The fabric's records and, on a manager, the agents. One watch of both would hear all between them.
struct View {
    remote: Remote,
    /// The host's, which its connections go on showing after a renewal.
    certificate: String,
    began: Instant,
    hosts: Cache,
    agents: Option<Cache>,
}

struct Controller {
    state_dir: PathBuf,
    /// The fabric's etcd, as the host's settings have it.
    etcd: Option<Remote>,
    wake: SyncSender<()>,
    view: Option<View>,
    /// The hosts as they were last known.
    hosts: Hosts,
    member: Option<(Member, Instant)>,
    /// How many times in a row the member has failed soon after its start, and when it did last.
    failures: (usize, Instant),
    admin: Option<Admin>,
    publisher: Publisher,
    memory: manage::Memory,
}

/// Runs until a signal arrives, or the host is in no fabric any more.
pub fn run(options: &HostOptions, interrupt: &Interrupt) -> Result<()> {
    let settings = options.settings()?;
    let state_dir = settings.state_dir;
    let own = Membership::read(&state_dir)?.ok_or_else(super::no_fabric)?;
    let Some(_only) = process::claim(&state_dir)? else {
        return Ok(());
    };
    let etcd = settings
        .remote
        .filter(|_| own.etcd.is_some() && settings.membership.is_some());
    let (wake, woken) = mpsc::sync_channel(1);
    let listener = listener::bind(own.local, own.fabric.control_port)?;
    let waker = wake.clone();
    let desk = Desk {
        state_dir: state_dir.clone(),
        etcd: etcd.clone(),
        wake: Box::new(move || _ = waker.try_send(())),
    };
    listener::serve(listener, move |tcp| desk.answer(tcp));
    wake_at_events(&state_dir, interrupt.clone(), wake.clone())?;
    let mut controller = Controller {
        state_dir,
        etcd,
        wake,
        view: None,
        hosts: Hosts::default(),
        member: None,
        failures: (0, Instant::now()),
        admin: None,
        publisher: Publisher::default(),
        memory: manage::Memory::default(),
    };
    let mut told = Vec::new();
    while interrupt.check().is_ok()
        && let Some(own) = Membership::read(&controller.state_dir)?
    {
        let (pause, errors) = controller.round(own);
        let errors: Vec<_> = errors.iter().map(ToString::to_string).collect();
        for error in errors.iter().filter(|error| !told.contains(*error)) {
            tracing::warn!("{error}");
        }
        told = errors;
        // Events come several at once, and a failure may cause its own.
        std::thread::sleep(if told.is_empty() { BUSY / 5 } else { BUSY });
        let _ = woken.recv_timeout(pause);
    }
    Ok(())
}

/// At a signal, a change of the host's addresses or routes, and one of the fabric's files.
fn wake_at_events(
    state_dir: &std::path::Path,
    interrupt: Interrupt,
    wake: SyncSender<()>,
) -> Result<()> {
    use std::os::fd::AsFd as _;
    let cannot = || "cannot subscribe to the kernel's events".to_owned();
    let mut routes = RouteEvents::subscribe().or_failed(cannot)?;
    let files = watch::directory(&crate::ops::context::membership::directory(state_dir))
        .or_failed(cannot)?;
    std::thread::spawn(move || {
        while interrupt.check().is_ok()
            && interrupt
                .sleep(&[routes.as_fd(), files.as_fd()], None)
                .is_ok()
        {
            let names = files
                .read_events()
                .unwrap_or_default()
                .into_iter()
                .filter_map(|it| it.name);
            let is_own = names
                .filter(|name| !name.as_encoded_bytes().starts_with(b"mesh"))
                .count()
                > 0;
            if routes.read().is_ok_and(|all| !all.is_empty()) || is_own {
                let _ = wake.try_send(());
            }
        }
        let _ = wake.try_send(());
    });
    Ok(())
}

impl Controller {
    /// Looks at everything once. One part's failure does not stop the others.
    fn round(&mut self, mut own: Membership) -> (Duration, Vec<Error>) {
        let mut errors = Vec::new();
        errors.extend(self.follow_address(&mut own).err());
        errors.extend(self.renew(&own).err());
        errors.extend(self.keep_member(&own).err());
        let pause = self.follow_store(&mut own).unwrap_or_else(|error| {
            // The members may be others by now.
            self.admin = None;
            errors.push(error);
            FAILED
        });
        let is_member_down = self.member.is_none() && member::has_data(&self.state_dir);
        (
            if errors.is_empty() && !is_member_down {
                pause
            } else {
                pause.min(FAILED)
            },
            errors,
        )
    }

    fn change(&self, own: &mut Membership, change: impl FnOnce(&mut Membership)) -> Result<()> {
        *own = Membership::change(&self.state_dir, change)?.ok_or_else(super::no_fabric)?;
        Ok(())
    }

    fn follow_address(&mut self, own: &mut Membership) -> Result<()> {
        let wanted = address::wanted(own, &self.hosts)?;
        let Some((local, mtu)) = wanted.filter(|it| *it != (own.local, own.mtu)) else {
            return Ok(());
        };
        if local != own.local {
            tracing::warn!(
                "this host uses the address {local} instead of {}",
                own.local
            );
            // The connections of its watches left from the old one.
            (self.view, self.admin) = (None, None);
        }
        self.change(own, |it| {
            // An address that NAT gives it stays.
            if it.address == it.local {
                it.address = local;
            }
            (it.local, it.mtu) = (local, mtu);
        })
    }

    fn renew(&self, own: &Membership) -> Result<()> {
        let state_dir = &self.state_dir;
        let is_due = pki::is_due(File::Certificate, state_dir, None);
        let Some(authority) = Authority::read(state_dir)? else {
            let renewed =
                is_due.then(|| wire::ask_managers::<Renewal>(state_dir, own, &Request::Renew));
            let renewed = renewed
                .transpose()
                .map_err(|error| error.while_doing("cannot renew the certificate"))?;
            // With a clock that is wrong, the new one is due too.
            return renewed.map_or(Ok(()), |it| self.save_certificate(&it.certificate));
        };
        let key = || pki::read_key(File::Key, state_dir).map(|key| PublicKey::of(&key));
        if pki::is_due(
            File::ManagerCertificate,
            state_dir,
            Some(&own.address.to_string()),
        ) {
            File::ManagerCertificate
                .write(state_dir, authority.for_manager(&key()?, own.address)?)?;
        }
        if is_due {
            self.save_certificate(&authority.for_host(&key()?)?)?;
        }
        Ok(())
    }

    fn save_certificate(&self, pem: &str) -> Result<()> {
        let ca = pki::der(&File::Ca.read(&self.state_dir)?)?;
        match pki::is_fresh(&pki::der(pem)?, &ca, None) {
            true => File::Certificate.write(&self.state_dir, pem),
            false => Err(Error::failed(
                "a new certificate is not valid by this host's clock",
            )),
        }
    }

    /// Runs the member for as long as it has data: it is needed until the others have removed it.
    fn keep_member(&mut self, own: &Membership) -> Result<()> {
        if File::Recover.path(&self.state_dir).exists() {
            self.member = None;
            self.start_member(own, &[])?;
            return File::Recover.remove(&self.state_dir);
        }
        if let Some((member, began)) = &mut self.member {
            let ended = member
                .0
                .try_wait()
                .or_failed(|| "cannot watch the member".into())?;
            match ended {
                None if began.elapsed() < STEADY => return Ok(()),
                None => {
                    self.failures.0 = 0;
                    return Ok(());
                }
                Some(status) if !status.success() && began.elapsed() < FAILED => {
                    return Err(Error::failed(format!(
                        "the member of the store has ended: {status}"
                    )));
                }
                // It ends without a failure when it is removed, and at a signal. The store tells which.
                Some(status) if status.success() && began.elapsed() < FAILED => return Ok(()),
                Some(status) => {
                    self.failures = (
                        self.failures.0 + usize::from(!status.success()),
                        Instant::now(),
                    );
                    self.member = None;
                }
            }
        }
        match member::has_data(&self.state_dir) {
            true => self.start_member(own, &[]),
            false => Ok(()),
        }
    }

    fn start_member(&mut self, own: &Membership, others: &[String]) -> Result<()> {
        let member = Member::start(&self.state_dir, own, others, Stdio::inherit())?;
        let (ended, wake) = (watch::process(member.0.id()), self.wake.clone());
        std::thread::spawn(move || {
            let is_over = |ended| Interrupt::default().wait_for(ended, IDLE).unwrap_or(true);
            while ended.as_ref().is_ok_and(|ended| !is_over(ended)) {}
            std::thread::sleep(FAILED);
            wake.try_send(())
        });
        self.member = Some((member, Instant::now()));
        Ok(())
    }

    fn watch(&self, remote: &Remote, name: &str, prefix: Vec<u8>) -> Result<Cache> {
        let location = Location::Shared {
            access: Box::new(remote.access.clone()),
            prefix: remote.prefix.clone(),
            mark: keys::presence_mark(name),
        };
        let (cache, wake) = (
            Cache::start(location, [KeyRange::prefix(prefix)])?,
            self.wake.clone(),
        );
        cache.subscribe(move |_, _| _ = wake.try_send(()));
        Ok(cache)
    }

    /// Brings the host to its records, and acts for the fabric if it is the one. Returns the pause.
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
        let view = kept.map_or_else(
            || {
                self.admin = None;
                let hosts = self.watch(&remote, &own.name, keys::of_fabric())?;
                Ok::<_, Error>(View {
                    remote,
                    certificate,
                    began: Instant::now(),
                    hosts,
                    agents: None,
                })
            },
            Ok,
        )?;
        let cache = self.view.insert(view).hosts.clone();
        if !cache.is_current() {
            return self.resign_if_removed(own).map(|()| MANAGING);
        }
        let key = keys::fabric();
        let fabric = cache.read(|all| decode::<FabricRecord>(&key, &all.get(&key)?).ok());
        self.hosts = cache.read(|all| Hosts::of(all.prefix(&keys::of_fabric())));
        let Some((fabric, (node, vtep))) = fabric.zip(self.hosts.0.get(&own.name).cloned()) else {
            return Err(Error::failed(
                "the fabric does not know this host: see `netpipe fabric status`",
            ));
        };
        let votes =
            own.etcd.is_none() && node.member.is_some() && fabric.managers.contains(&vtep.address);
        self.change(own, |it| {
            it.follow(fabric);
            // Between the change of its address and that of the managers, it still votes.
            it.votes = votes || it.votes && node.manager && node.member.is_some();
        })?;
        let member_fails = self.failures.0 >= 3 && self.failures.1.elapsed() < IDLE;
        self.publisher.publish(&cache, (own, member_fails), &vtep)?;
        self.follow_role(own, &node, &cache)
    }

    /// The store refuses a host that was removed, so only a manager can tell it.
    fn resign_if_removed(&mut self, own: &mut Membership) -> Result<()> {
        let state_dir = self.state_dir.clone();
        let is_manager = own.etcd.is_none() && File::CaKey.path(&state_dir).exists();
        // One that is alone has nobody who could have removed it, and may be waiting for its own member.
        let has_others = own.fabric.managers.iter().any(|ip| *ip != own.address);
        if !is_manager
            || !has_others
            || self
                .view
                .as_ref()
                .is_none_or(|it| it.began.elapsed() < MANAGING)
        {
            return Ok(());
        }
        let Some(removal) = super::removal(&state_dir, own) else {
            return Ok(());
        };
        self.member = None;
        for file in [File::Member, File::ManagerCertificate, File::CaKey] {
            file.remove(&state_dir)?;
        }
        self.change(own, |it| it.votes = false)?;
        Err(removal)
    }

    fn follow_role(
        &mut self,
        own: &Membership,
        node: &NodeRecord,
        cache: &Cache,
    ) -> Result<Duration> {
        let state_dir = self.state_dir.clone();
        let has_key = File::CaKey.path(&state_dir).exists();
        let is_obsolete = match node.member {
            None => File::Member.path(&state_dir).exists() || has_key && !node.manager,
            Some(id) => member::id(&state_dir).is_some_and(|old| old != id),
        };
        if is_obsolete {
            // Nothing is thrown away on the word of a cache that lags.
            cache.sync()?;
            let key = keys::node(&own.name);
            if cache
                .read(|all| decode(&key, &all.get(&key)?).ok())
                .as_ref()
                != Some(node)
            {
                return Ok(BUSY);
            }
            self.member = None;
            let of_manager = [File::ManagerCertificate, File::CaKey]
                .into_iter()
                .filter(|_| !node.manager);
            [File::Member]
                .into_iter()
                .chain(of_manager)
                .try_for_each(|file| file.remove(&state_dir))?;
        }
        if !node.manager {
            self.view.iter_mut().for_each(|view| view.agents = None);
            return Ok(IDLE);
        }
        if !has_key {
            let key: String = wire::ask_managers(&state_dir, own, &Request::AuthorityKey)?;
            File::CaKey.write(&state_dir, key)?;
            self.renew(own)?;
        }
        let admin = match self.admin.take() {
            Some(admin) => admin,
            None => Admin::open(
                &admin::remote(&state_dir, own, self.etcd.as_ref())?,
                own.etcd.is_none(),
            )?,
        };
        if let Some(id) = node
            .member
            .filter(|_| self.member.is_none() && !member::has_data(&state_dir))
        {
            self.join_members(&admin, own, id)?;
        }
        let live = self
            .live(&own.name)?
            .filter(|live| manage::acts(&own.name, &self.hosts, live));
        let is_busy = match live {
            Some(live) => self.memory.act(&admin, (&state_dir, &own.name), &live)?,
            None => false,
        };
        self.admin = Some(admin);
        Ok(if is_busy { BUSY } else { MANAGING })
    }

    /// Starts a new member. One that has lost its data is removed instead, and then added anew.
    fn join_members(&mut self, admin: &Admin, own: &Membership, id: u64) -> Result<()> {
        let (its, others): (Vec<_>, Vec<_>) =
            admin.members()?.into_iter().partition(|it| it.id == id);
        match its.first() {
            Some(member) if !member.name.is_empty() => admin.remove_member(id),
            Some(_) => self.start_member(
                own,
                &Vec::from_iter(others.into_iter().flat_map(|it| it.peer_ur_ls)),
            ),
            None => Ok(()),
        }
    }

    /// The hosts whose agents run; none while that is not known.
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
        self.view = Some(View {
            agents: Some(agents),
            ..view
        });
        Ok(live)
    }
}
