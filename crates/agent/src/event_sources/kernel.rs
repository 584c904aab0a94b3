//! Notices when something that netpipe has set up is changed behind its back.
//!
//! One thread reads rtnetlink, the firewall's notifications and inotify, for the host and the
//! watched namespaces. Most events become a topic (`WatchKey`), which queues its subscribers. If
//! the kernel drops events, everything is checked.

use std::collections::{BTreeSet, HashMap};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{io, thread};

use nix::sys::inotify::{AddWatchFlags, Inotify, WatchDescriptor};

use crate::inbox::{WorkInbox, WorkKey};
use crate::queue::EVENT_COALESCE_DELAY;
use netpipe_base::{Result, ResultExt as _, lock_ignoring_poison};
use netpipe_plan::router::names;
use netpipe_reconcile::WatchKey;
use netpipe_spec::{BridgeOrPortFlag, TenantName};
use netpipe_sys::events::{FirewallSubscription, RtnetlinkEvent, RtnetlinkSubscription};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::other_netns;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{link, watch};

struct WatchedNamespace {
    cookie: u64,
    /// The tenant, if the namespace is a tenant's router.
    router: Option<TenantName>,
}

pub struct KernelEventWatches {
    /// The watched namespaces, keyed by their ID on the host (nsid).
    namespaces: Mutex<HashMap<i32, WatchedNamespace>>,
    inotify: Inotify,
    directories: Mutex<HashMap<WatchDescriptor, PathBuf>>,
}

impl KernelEventWatches {
    pub fn is_watching_netns(&self, cookie: u64) -> bool {
        lock_ignoring_poison(&self.namespaces).values().any(|watched| watched.cookie == cookie)
    }

    /// Starts watching a namespace's events. The agent keeps no descriptor open that would keep the
    /// namespace alive.
    ///
    /// `router` names the tenant if the namespace is a router.
    pub fn add_namespace(
        &self,
        netlink: &mut NetlinkSocket,
        netns: &Netns,
        router: Option<TenantName>,
    ) -> Result<()> {
        // Events name a namespace by its nsid, a number that the host assigns, while topics name it
        // by its cookie. Store the mapping between the two.
        let nsid = other_netns::ensure_nsid(netlink, netns.as_fd());
        let nsid = nsid.or_fail_with(|| "cannot watch a network namespace".into())?;
        let cookie = netns.cookie()?;
        if let Some(nsid) = nsid {
            lock_ignoring_poison(&self.namespaces)
                .insert(nsid, WatchedNamespace { cookie, router });
        }
        Ok(())
    }

    /// Watches a file, and returns the topic that reports its changes, or `None` if nothing can be
    /// watched.
    ///
    /// inotify cannot watch a directory that does not exist. If the file's directory is missing,
    /// the topic reports the creation of the topmost missing ancestor instead.
    pub fn add_file(&self, path: &Path) -> Option<WatchKey> {
        path.ancestors().find_map(|ancestor| self.watch_file_via_parent_directory(ancestor))
    }

    /// Watches the directory that contains `path`, and returns the topic of `path`. Returns `None`
    /// if that directory cannot be watched.
    fn watch_file_via_parent_directory(&self, path: &Path) -> Option<WatchKey> {
        let directory = path.parent()?.canonicalize().ok()?;
        let topic = WatchKey::File(directory.join(path.file_name()?));

        let mut directories = lock_ignoring_poison(&self.directories);
        let watch = self.inotify.add_watch(&directory, watch::DIRECTORY_CHANGE_MASK).ok()?;
        directories.insert(watch, directory);
        Some(topic)
    }

    /// Watches all files in an existing directory, and returns the directory's topic. Returns
    /// `None` if the directory cannot be watched.
    pub fn watch_all_files_in_directory(&self, path: &Path) -> Option<WatchKey> {
        let directory = path.canonicalize().ok()?;
        let watch = self.inotify.add_watch(&directory, watch::DIRECTORY_CHANGE_MASK).ok()?;
        lock_ignoring_poison(&self.directories).insert(watch, directory.clone());
        Some(WatchKey::Directory(directory))
    }
}

struct KernelEventSource {
    inbox: Arc<WorkInbox>,
    watches: Arc<KernelEventWatches>,
    rtnetlink: RtnetlinkSubscription,
    firewall: FirewallSubscription,
    /// The last known state of the host's links, keyed by index.
    links: HashMap<u32, Link>,
    /// The topics of the events that have been read, but not yet passed to the inbox.
    changed: BTreeSet<WatchKey>,
    /// Whether the kernel has dropped events, so that a full pass is needed.
    overflowed: bool,
}

/// The returned handle adds namespaces and files to the watch.
pub fn spawn_watcher(inbox: Arc<WorkInbox>) -> Result<Arc<KernelEventWatches>> {
    let failure_message = || "cannot subscribe to the kernel's events".to_owned();
    let watches = Arc::new(KernelEventWatches {
        namespaces: Mutex::default(),
        inotify: watch::open_inotify().or_fail_with(failure_message)?,
        directories: Mutex::default(),
    });

    let rtnetlink = RtnetlinkSubscription::subscribe().or_fail_with(failure_message)?;
    // Also listen to other namespaces. That needs a capability, so a failure is just a warning, and
    // the host itself is still watched.
    let warning =
        "cannot watch for changes inside containers, so their repair takes up to 5 minutes";
    let hint = "give the agent CAP_NET_BROADCAST, as `netpipe setup` does";
    let error = rtnetlink.listen_to_all_namespaces().err();
    if let Some(text) = netpipe_context::agent::raise_or_clear_failure_warning(warning, error, hint)
    {
        tracing::warn!("{text}");
    }

    // List the links after subscribing, so that no change falls between the list and the first
    // event.
    let links = read_links_by_index().or_fail_with(failure_message)?;
    let mut source = KernelEventSource {
        inbox: Arc::clone(&inbox),
        watches: Arc::clone(&watches),
        rtnetlink,
        firewall: FirewallSubscription::subscribe().or_fail_with(failure_message)?,
        links,
        changed: BTreeSet::new(),
        overflowed: false,
    };

    thread::spawn(move || {
        let error = source.run_until_error();
        inbox
            .request_shutdown(Err(error).or_fail_with(|| "cannot read the kernel's events".into()));
    });
    Ok(watches)
}

fn read_links_by_index() -> KernelResult<HashMap<u32, Link>> {
    let links = link::list(&mut NetlinkSocket::open()?)?.into_iter();
    let by_index = links.map(|link| (link.index, without_volatile_bridge_fields(link)));
    Ok(by_index.collect())
}

/// Clears the properties of a bridge that change whenever a port is added or removed.
///
/// Otherwise, connecting one container would look like a change of the bridge, and trigger a check
/// of all containers on it.
fn without_volatile_bridge_fields(mut link: Link) -> Link {
    if link.is_bridge() {
        (link.mac, link.running, link.carrier) = (None, false, false);
    }
    link
}

/// Returns whether a link is a GRE, VXLAN or Geneve tunnel. A [`Link`] lacks the tunnel's
/// endpoints, so any notification about a tunnel may be a change.
fn is_tunnel_link(link: &Link) -> bool {
    let kind = link.kind.as_deref().unwrap_or_default();
    ["gre", "vxlan", "geneve"].iter().any(|tunnel_kind| kind.contains(tunnel_kind))
}

impl KernelEventSource {
    fn run_until_error(&mut self) -> io::Error {
        loop {
            if let Err(error) = self.wait_and_collect_events() {
                return error;
            }
            if !self.changed.is_empty() {
                self.inbox.enqueue_subscribers(&std::mem::take(&mut self.changed));
            }

            // After lost events, a full pass checks everything. The links are read again, because the
            // event of a deleted address has only its link's index.
            if self.overflowed {
                self.overflowed = false;
                self.links = read_links_by_index().unwrap_or_default();
                lock_ignoring_poison(&self.watches.namespaces).clear();
                self.inbox.add(WorkKey::All, EVENT_COALESCE_DELAY);
            }
        }
    }

    fn wait_and_collect_events(&mut self) -> io::Result<()> {
        let mut fds = vec![self.rtnetlink.as_fd(), self.watches.inotify.as_fd()];
        fds.extend(self.firewall.fds());
        // Sleep until a source has events, or the firewall must be polled. Then read all three
        // sources, none of which blocks.
        Interrupt::default().wait_any_readable(&fds, self.firewall.next_poll_deadline())?;

        for event in self.rtnetlink.read_pending_events()? {
            self.mark_topics_changed_by_netlink_event(event);
        }
        self.collect_firewall_events()?;
        self.collect_file_events();
        Ok(())
    }

    fn collect_firewall_events(&mut self) -> io::Result<()> {
        for nsid in self.firewall.take_nsids_with_firewall_changes()? {
            // A change on the host has no namespace ID, or the host's own.
            let Some(other_nsid) = nsid.filter(|nsid| !self.rtnetlink.is_host_nsid(*nsid)) else {
                self.changed.insert(WatchKey::Firewall);
                continue;
            };
            if let Some(watched) = lock_ignoring_poison(&self.watches.namespaces).get(&other_nsid) {
                self.changed.insert(WatchKey::FirewallOf(watched.cookie));
            }
        }
        Ok(())
    }

    /// Adds the topics of each changed file and of its directory, so that subscribers of either are
    /// checked.
    fn collect_file_events(&mut self) {
        for event in self.watches.inotify.read_events().unwrap_or_default() {
            if event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW) {
                self.overflowed = true;
            }
            let directories = lock_ignoring_poison(&self.watches.directories);
            if let Some(directory) = directories.get(&event.wd)
                && let Some(name) = event.name
            {
                self.changed.insert(WatchKey::File(directory.join(name)));
                self.changed.insert(WatchKey::Directory(directory.clone()));
            }
        }
    }

    fn mark_topics_changed_by_netlink_event(&mut self, event: RtnetlinkEvent) {
        let watches = Arc::clone(&self.watches);
        let mut namespaces = lock_ignoring_poison(&watches.namespaces);
        match event {
            RtnetlinkEvent::Link(link) => self.cache_link_and_mark_if_changed(*link),
            RtnetlinkEvent::LinkDeleted(link) => {
                // Report a change under the link's last known names as well as those in the event,
                // in case they differ.
                if let Some(before) = self.links.remove(&link.index) {
                    self.mark_link_changed(before);
                }
                self.mark_link_changed(*link);
            }
            // The state or the VLANs of a bridge port have changed. A notification whose link is
            // its own master is about the bridge, and does not count as a change of that link.
            RtnetlinkEvent::Port(link) => {
                self.changed.insert(WatchKey::BridgePorts);
                let is_bridge_itself = link.master == Some(link.index);
                if is_bridge_itself {
                    self.changed.insert(WatchKey::VlanLinks);
                } else {
                    self.mark_link_changed(*link);
                }
            }
            // `WatchKey::Routing` also covers the forwarding settings, unlike `WatchKey::Routes`.
            RtnetlinkEvent::Forwarding => {
                self.changed.insert(WatchKey::Routing);
            }
            RtnetlinkEvent::Routing => self.changed.extend([WatchKey::Routing, WatchKey::Routes]),
            RtnetlinkEvent::AddressDeleted(index) | RtnetlinkEvent::Qdisc(index) => {
                self.changed.extend([WatchKey::Routing, WatchKey::Routes]);
                // If the change was on a router's uplink, also mark that link as changed. Routers
                // subscribe to their own uplinks, not to all routing changes.
                let prefix = names::UPLINK_IFNAME_PATTERN.trim_end_matches('*');
                if let Some(link) = self.links.get(&index).cloned() {
                    self.changed.insert(WatchKey::LinkSettings(link.name.clone()));
                    if link.name.starts_with(prefix) {
                        self.mark_link_changed(link);
                    }
                }
            }
            RtnetlinkEvent::OtherNamespace(nsid, link_index) => {
                let Some(WatchedNamespace { cookie, router }) = namespaces.get(&nsid) else {
                    return;
                };
                // A router has a link for each of its containers. When one link changes, that link
                // is checked rather than the whole router.
                if let Some(tenant) = router
                    && let Some(link_index) = link_index
                {
                    let key = WorkKey::RouterPort(tenant.clone(), *cookie, link_index);
                    self.inbox.add(key, EVENT_COALESCE_DELAY);
                } else {
                    self.changed.insert(WatchKey::Namespace(*cookie));
                }
            }
            RtnetlinkEvent::NamespaceDeleted(nsid) => {
                if let Some(watched) = namespaces.remove(&nsid) {
                    self.changed.insert(WatchKey::Namespace(watched.cookie));
                }
            }
            RtnetlinkEvent::Overflow => self.overflowed = true,
        }
    }

    /// Stores a link's new state. If it has changed, reports the change under both the link's old
    /// and its new names.
    fn cache_link_and_mark_if_changed(&mut self, link: Link) {
        let link = without_volatile_bridge_fields(link);
        if self.may_leave_bridge_mtu_below_its_nics(&link) {
            self.inbox.add(WorkKey::BridgeMtus, EVENT_COALESCE_DELAY);
        }
        if let Some(before) = self.links.insert(link.index, link.clone()) {
            // The kernel also sends notifications in which none of the fields of `Link` has
            // changed.
            if before == link && !is_tunnel_link(&link) {
                return;
            }
            self.mark_link_changed(before);
        }
        self.mark_link_changed(link);
    }

    /// Returns whether this update lowers a bridge's MTU, or may give a bridge a card with a larger one.
    fn may_leave_bridge_mtu_below_its_nics(&self, link: &Link) -> bool {
        let before = self.links.get(&link.index);
        if link.is_bridge() {
            return before.is_some_and(|before| link.mtu < before.mtu);
        }
        if netpipe_context::links::has_owner_mark(link) {
            return false;
        }

        let has_moved_or_resized =
            before.is_none_or(|before| (before.master, before.mtu) != (link.master, link.mtu));
        match link.master.map(|index| self.links.get(&index)) {
            Some(Some(bridge)) if bridge.is_bridge() => {
                has_moved_or_resized && bridge.mtu < link.mtu
            }
            Some(_) => has_moved_or_resized,
            // A port of Open vSwitch's userspace datapath has no master, and only turns promiscuous.
            None => {
                link.flags.contains(&BridgeOrPortFlag::Promiscuous)
                    && (has_moved_or_resized
                        || before.is_some_and(|before| before.flags != link.flags))
            }
        }
    }

    fn mark_link_changed(&mut self, link: Link) {
        if link.vlan.is_some() {
            self.changed.insert(WatchKey::VlanLinks);
        }
        let names = link.altnames.into_iter().chain([link.name]);
        self.changed.extend(names.map(WatchKey::Link));
    }
}
