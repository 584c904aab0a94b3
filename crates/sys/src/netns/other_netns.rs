//! Objects in other network namespaces of this machine that belong to this one's links. The kernel
//! reports the lower link of each link, but not the upper ones, so netpipe looks into the
//! namespaces.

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

// From linux/rtnetlink.h and linux/net_namespace.h.
const RTM_GETNSID: u16 = 90;
const NETNSA_NSID: u16 = 1;
const NETNSA_FD: u16 = 3;
/// `struct rtgenmsg`, padded to a whole attribute's alignment.
const RTGENMSG_BYTES: usize = 4;

/// A file of each other network namespace that has a name or a process.
pub fn list_netns_paths_except_current() -> Vec<PathBuf> {
    let entries = |directory: &str| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        entries.map(|entry| entry.path())
    };
    let is_process = |path: &PathBuf| {
        let name = path.file_name().map(|name| name.as_encoded_bytes());
        name.is_some_and(|name| name.iter().all(u8::is_ascii_digit))
    };
    let processes = entries("/proc").filter(is_process);
    let all = entries(NETNS_DIR).chain(processes.map(|process| process.join("ns/net")));
    let here = netns::inode_at_path(Path::new("/proc/thread-self/ns/net"));
    let mut seen: HashSet<u64> = here.into_iter().collect();
    all.filter(|path| netns::inode_at_path(path).is_some_and(|inode| seen.insert(inode)))
        .take(MAX_NAMESPACES)
        .collect()
}

/// Runs visits to other namespaces on another thread. /proc shows a process where its first thread is, so
/// other programs would take a visitor for one of the container's processes.
pub fn run_on_helper_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let ended = std::thread::scope(|scope| scope.spawn(work).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// A file of the other namespace with this cookie. A scan enters every namespace, so all threads share the last one:
/// a file from it is checked again, and the lack of one counts if the scan began after `since`.
pub fn find_path_by_cookie(cookie: u64, since: Instant) -> Option<PathBuf> {
    static COOKIE_SCAN_CACHE: Mutex<Option<(Instant, HashMap<u64, PathBuf>)>> = Mutex::new(None);
    // Some may be gone by now, or not be ours to enter.
    let of = |path: &PathBuf| Netns::open(path).ok()?.cookie().ok();
    run_on_helper_thread(|| {
        let mut scan = lock_ignoring_poison(&COOKIE_SCAN_CACHE);
        scan.take_if(|(at, all)| *at < since && all.get(&cookie).and_then(of) != Some(cookie));
        let known = || {
            list_netns_paths_except_current()
                .into_iter()
                .filter_map(|it| Some((of(&it)?, it)))
        };
        let (_, all) = scan.get_or_insert_with(|| (Instant::now(), known().collect()));
        all.get(&cookie).cloned()
    })
}

/// The links of other namespaces that are on the link of this one with that index, such as
/// the macvlans of containers. A namespace that has neither name nor process is not seen.
pub fn find_upper_links(index: u32) -> Result<Vec<Link>> {
    let here = Netns::current()?;
    let here = here.as_fd();
    // One may be gone by now, or not be ours to enter.
    let visit = |path: PathBuf| {
        Netns::open(&path)
            .ok()?
            .run_inside(|| list_links_with_parent(here, index))
            .ok()?
            .ok()
    };
    let all = list_netns_paths_except_current().into_iter();
    Ok(run_on_helper_thread(|| {
        all.filter_map(visit).flatten().collect()
    }))
}

fn list_links_with_parent(netns: BorrowedFd<'_>, index: u32) -> KernelResult<Vec<Link>> {
    let mut netlink = NetlinkSocket::open()?;
    let mut links = link::list(&mut netlink)?;
    links.retain(|link| {
        link.peer == Some(index) && is_peer_or_parent_in_netns(&mut netlink, link, netns)
    });
    Ok(links)
}

/// Whether the peer, the lower link or the tunnel socket of a link is in that other namespace.
pub fn is_peer_or_parent_in_netns(
    netlink: &mut NetlinkSocket,
    link: &Link,
    netns: BorrowedFd<'_>,
) -> bool {
    link.peer_netns.is_some() && get_nsid(netlink, netns).is_ok_and(|it| it == link.peer_netns)
}

/// The number by which this namespace knows another one. If it has none yet it gets one, as it does
/// when a link leads there; the number ends with that namespace.
pub fn ensure_nsid(
    netlink: &mut NetlinkSocket,
    netns: BorrowedFd<'_>,
) -> KernelResult<Option<i32>> {
    let mut request = AttributeWriter::with_header(&[0; RTGENMSG_BYTES]);
    request.put(NETNSA_FD, &netns.as_raw_fd().to_ne_bytes());
    request.put(NETNSA_NSID, &(-1i32).to_ne_bytes());
    let request = NetlinkRequest::new(libc::RTM_NEWNSID, libc::NLM_F_ACK as u16, &request.0);
    match netlink.send_request(request, |_| Some(())) {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => get_nsid(netlink, netns),
    }
}

pub(crate) fn get_nsid(
    netlink: &mut NetlinkSocket,
    netns: BorrowedFd<'_>,
) -> KernelResult<Option<i32>> {
    let mut question = AttributeWriter::with_header(&[0; RTGENMSG_BYTES]);
    question.put(NETNSA_FD, &netns.as_raw_fd().to_ne_bytes());
    let mut found =
        netlink.send_request(NetlinkRequest::new(RTM_GETNSID, 0, &question.0), |answer| {
            let value = find_attribute(answer.get(RTGENMSG_BYTES..)?, NETNSA_NSID)?;
            Some(i32::from_ne_bytes(value.try_into().ok()?))
        })?;
    Ok(found.pop().filter(|id| *id >= 0))
}
