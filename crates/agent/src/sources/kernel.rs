//! The kernel's events: links, addresses, routes and firewall of the host, everything in the
//! namespaces of targets, and files.

use std::collections::{BTreeSet, HashMap};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{io, thread};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};

use crate::inbox::{Inbox, Key};
use crate::queue::GATHER;
use netpipe_base::{Context as _, Result, locked};
use netpipe_plan::router::names;
use netpipe_reconcile::Topic;
use netpipe_spec::TenantName;
use netpipe_sys::events::{Event, FirewallEvents, RouteEvents};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{elsewhere, link, watch};

/// The namespaces and directories that are watched.
pub struct Watches {
    /// By the numbers that the namespaces have on the host: the cookie, and the tenant if it is a router.
    namespaces: Mutex<HashMap<i32, (u64, Option<TenantName>)>>,
    inotify: Inotify,
    directories: Mutex<HashMap<WatchDescriptor, PathBuf>>,
}

impl Watches {
    pub fn has_namespace(&self, cookie: u64) -> bool {
        locked(&self.namespaces).values().any(|one| one.0 == cookie)
    }

    /// Has a namespace's events published. The agent holds nothing open that would keep it alive.
    pub fn add_namespace(
        &self,
        netlink: &mut NetlinkSocket,
        netns: &Netns,
        router: Option<TenantName>,
    ) -> Result<()> {
        let number = elsewhere::numbered(netlink, netns.as_fd());
        let number = number.or_failed(|| "cannot watch a network namespace".into())?;
        let cookie = netns.cookie()?;
        locked(&self.namespaces).extend(number.map(|number| (number, (cookie, router))));
        Ok(())
    }

    /// Watches a file. If its directory is missing, the topic is the first missing one above it.
    pub fn add_file(&self, path: &Path) -> Option<Topic> {
        path.ancestors().find_map(|path| {
            let directory = path.parent()?.canonicalize().ok()?;
            let topic = Topic::File(directory.join(path.file_name()?));
            let mut directories = locked(&self.directories);
            let watch = self.inotify.add_watch(&directory, watch::CHANGES).ok()?;
            directories.insert(watch, directory);
            Some(topic)
        })
    }

    /// Watches all files of a directory that exists.
    pub fn add_directory(&self, path: &Path) -> Option<Topic> {
        let directory = path.canonicalize().ok()?;
        let watch = self.inotify.add_watch(&directory, watch::CHANGES).ok()?;
        locked(&self.directories).insert(watch, directory.clone());
        Some(Topic::Directory(directory))
    }
}

struct Source {
    inbox: Arc<Inbox>,
    watches: Arc<Watches>,
    routes: RouteEvents,
    firewall: FirewallEvents,
    /// The host's links as they were last, by index.
    links: HashMap<u32, Link>,
    changed: BTreeSet<Topic>,
    /// The kernel has dropped events.
    overflowed: bool,
}

pub fn start(inbox: Arc<Inbox>) -> Result<Arc<Watches>> {
    let cannot = || "cannot subscribe to the kernel's events".to_owned();
    let flags = InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK;
    let watches = Arc::new(Watches {
        namespaces: Mutex::default(),
        inotify: Inotify::init(flags).or_failed(cannot)?,
        directories: Mutex::default(),
    });
    let routes = RouteEvents::subscribe().or_failed(cannot)?;
    let what = "cannot watch for changes inside containers, so their repair takes up to 5 minutes";
    let hint = "give the agent CAP_NET_BROADCAST, as `netpipe setup` does";
    netpipe_context::agent::set_failure(what, routes.include_other_namespaces().err(), hint)
        .inspect(|text| tracing::warn!("{text}"));
    let mut netlink = NetlinkSocket::open().or_failed(cannot)?;
    let links = link::list(&mut netlink).or_failed(cannot)?.into_iter();
    let mut source = Source {
        inbox: Arc::clone(&inbox),
        watches: Arc::clone(&watches),
        routes,
        firewall: FirewallEvents::subscribe().or_failed(cannot)?,
        links: links.map(|link| (link.index, compared(link))).collect(),
        changed: BTreeSet::new(),
        overflowed: false,
    };
    thread::spawn(move || {
        let error = loop {
            if let Err(error) = source.read() {
                break error;
            }
            if !source.changed.is_empty() {
                inbox.publish(&std::mem::take(&mut source.changed));
            }
            if std::mem::take(&mut source.overflowed) {
                source.links.clear();
                locked(&source.watches.namespaces).clear();
                inbox.add(Key::All, GATHER);
            }
        };
        inbox.stop(Err(error).or_failed(|| "cannot read the kernel's events".into()));
    });
    Ok(watches)
}

/// A link without the properties that change when a port comes or goes: each attach would otherwise
/// have all attachments of its bridge compared.
fn compared(mut link: Link) -> Link {
    if link.is_bridge() {
        (link.mac, link.running, link.carrier) = (None, false, false);
    }
    link
}

/// A [`Link`] does not have the ends of a tunnel, so any notification about one may be a change.
fn is_tunnel(link: &Link) -> bool {
    let kind = link.kind.as_deref().unwrap_or_default();
    ["gre", "vxlan", "geneve"]
        .iter()
        .any(|it| kind.contains(it))
}

impl Source {
    /// Waits for events, and notes their topics.
    fn read(&mut self) -> io::Result<()> {
        let mut all = vec![self.routes.as_fd(), self.watches.inotify.as_fd()];
        all.extend(self.firewall.fds());
        Interrupt::default().sleep(&all, self.firewall.due())?;
        for event in self.routes.read()? {
            self.note(event);
        }
        for number in self.firewall.changed()? {
            if let Some(number) = number.filter(|it| !self.routes.is_own(*it)) {
                let cookie = locked(&self.watches.namespaces).get(&number).map(|it| it.0);
                self.changed.extend(cookie.map(Topic::FirewallOf));
            } else {
                self.changed.insert(Topic::Firewall);
            }
        }
        for event in self.watches.inotify.read_events().unwrap_or_default() {
            self.overflowed |= event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW);
            let directories = locked(&self.watches.directories);
            if let Some((directory, name)) = directories.get(&event.wd).zip(event.name) {
                self.changed.insert(Topic::File(directory.join(name)));
                self.changed.insert(Topic::Directory(directory.clone()));
            }
        }
        Ok(())
    }

    fn note(&mut self, event: Event) {
        let mut namespaces = locked(&self.watches.namespaces);
        let links = match event {
            Event::Link(link) => {
                let link = compared(*link);
                match self.links.insert(link.index, link.clone()) {
                    Some(before) if before == link && !is_tunnel(&link) => return,
                    before => [before, Some(link)],
                }
            }
            Event::LinkGone(link) => [self.links.remove(&link.index), Some(*link)],
            Event::Port(link) => {
                self.changed.insert(Topic::BridgePorts);
                [None, Some(*link).filter(|it| it.master != Some(it.index))]
            }
            Event::Forwarding => return self.changed.extend([Topic::Routing]),
            Event::Routing => return self.changed.extend([Topic::Routing, Topic::Routes]),
            Event::AddressGone(index) => {
                self.changed.extend([Topic::Routing, Topic::Routes]);
                // Routers follow their own uplinks, and not all routing.
                let link = self.links.get(&index).cloned();
                let prefix = names::UPLINKS.trim_end_matches('*');
                [None, link.filter(|it| it.name.starts_with(prefix))]
            }
            Event::Inside(number, link) => match (namespaces.get(&number).cloned(), link) {
                (Some((cookie, Some(tenant))), Some(link)) => {
                    return self
                        .inbox
                        .add(Key::RouterPort(tenant, cookie, link), GATHER);
                }
                (found, _) => return self.changed.extend(found.map(|it| Topic::Namespace(it.0))),
            },
            Event::NamespaceGone(number) => {
                let cookie = namespaces.remove(&number).map(|it| it.0);
                return self.changed.extend(cookie.map(Topic::Namespace));
            }
            Event::Overflow => return self.overflowed = true,
        };
        for link in links.into_iter().flatten() {
            let names = link.other_names.into_iter().chain([link.name]);
            self.changed.extend(names.map(Topic::Link));
        }
    }
}
