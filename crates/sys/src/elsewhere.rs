//! Objects in other network namespaces of this machine that belong to this one's links. The kernel
//! reports the lower link of each link, but not the upper ones, so netpipe looks into the
//! namespaces.

use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;

use crate::link::{self, Link};
use crate::netlink::attribute::{Writer, attribute};
use crate::netlink::{KernelResult, NetlinkSocket, Request};
use crate::netns::{self, Netns};
use netpipe_base::{Result, locked};
use netpipe_spec::NETNS_DIR;

const MOST_NAMESPACES: usize = 4096;

// From linux/rtnetlink.h and linux/net_namespace.h.
const RTM_GETNSID: u16 = 90;
const NETNSA_NSID: u16 = 1;
const NETNSA_FD: u16 = 3;
/// `struct rtgenmsg`, padded to a whole attribute's alignment.
const RTGENMSG: usize = 4;

/// A file of each other network namespace that has a name or a process.
pub fn namespaces() -> Vec<PathBuf> {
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
    let here = netns::inode(Path::new("/proc/thread-self/ns/net"));
    let mut seen: HashSet<u64> = here.into_iter().collect();
    all.filter(|path| netns::inode(path).is_some_and(|inode| seen.insert(inode)))
        .take(MOST_NAMESPACES)
        .collect()
}

/// Runs visits to other namespaces on another thread. /proc shows a process where its first thread is, so
/// other programs would take a visitor for one of the container's processes.
pub fn aside<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let ended = std::thread::scope(|scope| scope.spawn(work).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// A file of the other namespace with this cookie. A scan enters every namespace, so all threads share the last one:
/// a file from it is checked again, and the lack of one counts if the scan began after `since`.
pub fn by_cookie(cookie: u64, since: Instant) -> Option<PathBuf> {
    static SCAN: Mutex<Option<(Instant, HashMap<u64, PathBuf>)>> = Mutex::new(None);
    // Some may be gone by now, or not be ours to enter.
    let of = |path: &PathBuf| Netns::open(path).ok()?.cookie().ok();
    aside(|| {
        let mut scan = locked(&SCAN);
        scan.take_if(|(at, all)| *at < since && all.get(&cookie).and_then(of) != Some(cookie));
        let known = || {
            namespaces()
                .into_iter()
                .filter_map(|it| Some((of(&it)?, it)))
        };
        let (_, all) = scan.get_or_insert_with(|| (Instant::now(), known().collect()));
        all.get(&cookie).cloned()
    })
}

/// The links of other namespaces that are on the link of this one with that index, such as
/// the macvlans of containers. A namespace that has neither name nor process is not seen.
pub fn links_on(index: u32) -> Result<Vec<Link>> {
    let here = Netns::here()?;
    let here = here.as_fd();
    // One may be gone by now, or not be ours to enter.
    let visit = |path: PathBuf| {
        Netns::open(&path)
            .ok()?
            .run(|| on_link_of(here, index))
            .ok()?
            .ok()
    };
    let all = namespaces().into_iter();
    Ok(aside(|| all.filter_map(visit).flatten().collect()))
}

fn on_link_of(netns: BorrowedFd<'_>, index: u32) -> KernelResult<Vec<Link>> {
    let mut netlink = NetlinkSocket::open()?;
    let mut links = link::list(&mut netlink)?;
    links.retain(|link| link.peer == Some(index) && leads_to(&mut netlink, link, netns));
    Ok(links)
}

/// Whether the peer, the lower link or the tunnel socket of a link is in that other namespace.
pub fn leads_to(netlink: &mut NetlinkSocket, link: &Link, netns: BorrowedFd<'_>) -> bool {
    link.peer_netns.is_some() && number_of(netlink, netns).is_ok_and(|it| it == link.peer_netns)
}

/// The number by which this namespace knows another one. If it has none yet it gets one, as it does
/// when a link leads there; the number ends with that namespace.
pub fn numbered(netlink: &mut NetlinkSocket, netns: BorrowedFd<'_>) -> KernelResult<Option<i32>> {
    let mut request = Writer::after(&[0; RTGENMSG]);
    request.put(NETNSA_FD, &netns.as_raw_fd().to_ne_bytes());
    request.put(NETNSA_NSID, &(-1i32).to_ne_bytes());
    let request = Request::new(libc::RTM_NEWNSID, libc::NLM_F_ACK as u16, &request.0);
    match netlink.ask(request, |_| Some(())) {
        Err(error) if !error.is_exists() => Err(error),
        _ => number_of(netlink, netns),
    }
}

pub(super) fn number_of(
    netlink: &mut NetlinkSocket,
    netns: BorrowedFd<'_>,
) -> KernelResult<Option<i32>> {
    let mut question = Writer::after(&[0; RTGENMSG]);
    question.put(NETNSA_FD, &netns.as_raw_fd().to_ne_bytes());
    let mut found = netlink.ask(Request::new(RTM_GETNSID, 0, &question.0), |answer| {
        let value = attribute(answer.get(RTGENMSG..)?, NETNSA_NSID)?;
        Some(i32::from_ne_bytes(value.try_into().ok()?))
    })?;
    Ok(found.pop().filter(|id| *id >= 0))
}
