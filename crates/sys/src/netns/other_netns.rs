//! Searches the machine's other network namespaces, for links or for a particular namespace.
//!
//! The kernel reports each link's parent but not its upper links, such as a container's macvlan, so
//! netpipe must enter the other namespaces and look. It finds them through `/run/netns` and
//! `/proc`. An *nsid* is the number by which one namespace refers to another.

use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;

use crate::link::{self, Link};
use crate::netlink::attribute::{AttributeWriter, find_attribute};
use crate::netlink::{KernelResult, NetlinkRequest, NetlinkSocket};
use crate::netns::{self, Netns};
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_spec::NETNS_DIR;

const MAX_NAMESPACES: usize = 4096;

// The following netlink constants are from linux/rtnetlink.h and linux/net_namespace.h.
const RTM_GETNSID: u16 = 90;
const NETNSA_NSID: u16 = 1;
const NETNSA_FD: u16 = 3;
/// The size of `struct rtgenmsg`, padded to attribute alignment.
const RTGENMSG_BYTES: usize = 4;

/// Lists the files of the named network namespaces, and then `/proc/<PID>/ns/net` of all processes.
/// A namespace may appear many times. Whatever cannot be read is omitted.
fn list_netns_files() -> impl Iterator<Item = PathBuf> {
    let list_directory = |directory: &str| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        entries.map(|entry| entry.path())
    };
    let is_process = |path: &PathBuf| {
        let name = path.file_name().map(|name| name.as_encoded_bytes());
        name.is_some_and(|name| name.iter().all(u8::is_ascii_digit))
    };

    let processes = list_directory("/proc").filter(is_process);
    list_directory(NETNS_DIR).chain(processes.map(|process| process.join("ns/net")))
}

/// Returns one path for each other network namespace that has a name or a process, up to
/// `MAX_NAMESPACES`.
pub fn list_netns_paths_except_current() -> Vec<PathBuf> {
    let paths = list_netns_files();

    let current_inode = netns::inode_at_path(Path::new("/proc/thread-self/ns/net"));
    let mut seen: HashSet<u64> = current_inode.into_iter().collect();
    let mut distinct_paths = Vec::new();
    for path in paths {
        let Some(inode) = netns::inode_at_path(&path) else {
            continue;
        };
        if seen.insert(inode) {
            distinct_paths.push(path);
        }
        if distinct_paths.len() == MAX_NAMESPACES {
            break;
        }
    }
    distinct_paths
}

/// Runs `work`, which enters other namespaces, on a separate thread. /proc reports a process's
/// namespace by its main thread, so other programs would otherwise mistake netpipe for one of the
/// container's processes.
pub fn run_on_helper_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let result = std::thread::scope(|scope| scope.spawn(work).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Returns the path of the network namespace that has this cookie (SO_NETNS_COOKIE), ignoring the
/// current namespace.
///
/// A scan has to enter every namespace, so its result is cached for all threads. A scan that began
/// after `since` is trusted completely. An older one is used only if the path that it found still
/// has this cookie.
pub fn find_path_by_cookie(cookie: u64, since: Instant) -> Option<PathBuf> {
    static LAST_SCAN: Mutex<Option<CookieScan>> = Mutex::new(None);

    // A recent scan answers without a thread, because `status` asks once for each container.
    let mut last_scan = lock_ignoring_poison(&LAST_SCAN);
    let is_trusted = last_scan.as_ref().is_some_and(|scan| {
        scan.started_at >= since
            || run_on_helper_thread(|| scan.is_cached_path_for_cookie_valid(cookie))
    });
    if !is_trusted {
        *last_scan = Some(run_on_helper_thread(CookieScan::run));
    }
    last_scan.as_ref()?.paths.get(&cookie).cloned()
}

struct CookieScan {
    started_at: Instant,
    paths: HashMap<u64, PathBuf>,
}

impl CookieScan {
    fn run() -> Self {
        let started_at = Instant::now();
        let paths = list_netns_paths_except_current()
            .into_iter()
            .filter_map(|path| Some((read_cookie(&path)?, path)))
            .collect();
        Self { started_at, paths }
    }

    /// Returns whether this scan found a path for `cookie`, and that path still leads to the same
    /// namespace.
    fn is_cached_path_for_cookie_valid(&self, cookie: u64) -> bool {
        self.paths.get(&cookie).is_some_and(|path| read_cookie(path) == Some(cookie))
    }
}

/// Reads the cookie of the namespace at `path`. Returns `None` if the namespace has been deleted,
/// or this process may not enter it.
fn read_cookie(path: &Path) -> Option<u64> {
    Netns::open(path).ok()?.cookie().ok()
}

/// Lists the links in other namespaces whose parent is this namespace's link `index`, such as
/// containers' macvlans. Namespaces with neither a name nor a process are not searched.
pub fn find_child_links_in_other_netns(index: u32) -> Result<Vec<Link>> {
    find_children_of_links_in_other_netns(&HashSet::from([index]))
}

/// Works like [`find_child_links_in_other_netns`] for several parents, and enters each namespace once.
pub fn find_children_of_links_in_other_netns(parents: &HashSet<u32>) -> Result<Vec<Link>> {
    let current_netns = Netns::current()?;
    let current_netns = current_netns.as_fd();
    // Skip namespaces that have been deleted meanwhile, or that this process may not enter.
    let visit = |path: PathBuf| {
        let other_netns = Netns::open(&path).ok()?;
        let listed = other_netns.run_inside(|| list_links_with_parent(current_netns, parents));
        listed.ok()?.ok()
    };

    let paths = list_netns_paths_except_current().into_iter();
    Ok(run_on_helper_thread(|| paths.filter_map(visit).flatten().collect()))
}

/// Lists the current namespace's links whose parent is one of `parents` in `parent_netns`.
fn list_links_with_parent(
    parent_netns: BorrowedFd<'_>,
    parents: &HashSet<u32>,
) -> KernelResult<Vec<Link>> {
    let mut netlink = NetlinkSocket::open()?;
    let mut links = link::list(&mut netlink)?;
    links.retain(|link| {
        // An interface index is unique only within a namespace, so the parent's namespace must
        // match too.
        link.peer.is_some_and(|peer| parents.contains(&peer))
            && is_peer_or_parent_in_netns(&mut netlink, link, parent_netns)
    });
    Ok(links)
}

/// Returns whether the link's veth peer, parent link or tunnel socket is in the namespace `netns`.
pub fn is_peer_or_parent_in_netns(
    netlink: &mut NetlinkSocket,
    link: &Link,
    netns: BorrowedFd<'_>,
) -> bool {
    link.peer_netns.is_some() && get_nsid(netlink, netns).is_ok_and(|nsid| nsid == link.peer_netns)
}

/// Returns this namespace's nsid for `netns`, assigning one if necessary, as the kernel does when a
/// link leads there. The nsid is released when `netns` is destroyed.
pub fn ensure_nsid(
    netlink: &mut NetlinkSocket,
    netns: BorrowedFd<'_>,
) -> KernelResult<Option<i32>> {
    let mut request = AttributeWriter::with_header(&[0; RTGENMSG_BYTES]);
    request.put(NETNSA_FD, &netns.as_raw_fd().to_ne_bytes());
    // The nsid -1 lets the kernel choose a free one.
    request.put(NETNSA_NSID, &(-1i32).to_ne_bytes());
    let request = NetlinkRequest::new(libc::RTM_NEWNSID, libc::NLM_F_ACK as u16, &request.0);

    match netlink.send_request(request, |_| Some(())) {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => get_nsid(netlink, netns),
    }
}

/// Returns this namespace's nsid for `netns`, or `None` if none is assigned.
pub(crate) fn get_nsid(
    netlink: &mut NetlinkSocket,
    netns: BorrowedFd<'_>,
) -> KernelResult<Option<i32>> {
    let mut request = AttributeWriter::with_header(&[0; RTGENMSG_BYTES]);
    request.put(NETNSA_FD, &netns.as_raw_fd().to_ne_bytes());
    let mut nsids =
        netlink.send_request(NetlinkRequest::new(RTM_GETNSID, 0, &request.0), |reply| {
            let value = find_attribute(reply.get(RTGENMSG_BYTES..)?, NETNSA_NSID)?;
            Some(i32::from_ne_bytes(value.try_into().ok()?))
        })?;
    Ok(nsids.pop().filter(|id| *id >= 0))
}
