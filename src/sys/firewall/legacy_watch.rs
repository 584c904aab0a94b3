//! Changes of the legacy filter tables, which send no notifications. `iptables-legacy` opens a lock
//! file for each run, also to list rules; the kernel's own description tells whether it changed any.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use super::legacy::in_use;
use super::rule::Family;

const DIRECTORY: &str = "/run";
const LOCK: &str = "xtables.lock";

// From linux/netfilter_ipv4/ip_tables.h; those of IPv6 are the same.
const SO_GET_INFO: i32 = 64;
const SO_GET_ENTRIES: i32 = 65;
/// `struct ipt_getinfo`: the name, the hooks, the offsets of their chains and policies, and the sizes.
const INFO: usize = 84;
/// The offset of `underflow[NF_INET_FORWARD]` in it.
const FORWARD_POLICY: usize = 64;
/// `struct ipt_get_entries` without the entries: the name and their size, padded.
const ENTRIES: usize = 32 + align_of::<u64>();
/// The offset of the verdict in `struct xt_standard_target`.
const VERDICT: usize = 32;

pub struct LegacyWatch {
    inotify: Inotify,
    tables: [Option<Vec<u8>>; 2],
}

impl LegacyWatch {
    pub fn start() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        // Without the directory there is no lock, and no program that changes the tables.
        let _ = inotify.add_watch(DIRECTORY, AddWatchFlags::IN_CREATE);
        let tables = Family::ALL.map(summary);
        let watch = Self { inotify, tables };
        watch.watch_lock();
        Ok(watch)
    }

    fn watch_lock(&self) {
        let lock = format!("{DIRECTORY}/{LOCK}");
        let _ = self
            .inotify
            .add_watch(lock.as_str(), AddWatchFlags::IN_CLOSE);
    }

    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.inotify.as_fd()
    }

    /// Whether a table has changed since the last call; it does not wait.
    pub fn changed(&mut self) -> bool {
        let events = self.inotify.read_events().unwrap_or_default();
        let mut names = events.iter().map(|event| event.name.as_ref());
        if !names.any(|name| name.is_none_or(|name| name == LOCK)) {
            return false;
        }
        self.watch_lock();
        let now = Family::ALL.map(summary);
        std::mem::replace(&mut self.tables, now) != self.tables
    }
}

/// The layout of a family's filter table and its FORWARD policy. Counters are not part of it.
fn summary(family: Family) -> Option<Vec<u8>> {
    // The question would create the table.
    in_use(family).ok().filter(|is| *is)?;
    // The last number is the size of `struct ipt_entry` or `struct ip6t_entry`.
    let (domain, level, entry) = match family {
        Family::V4 => (AddressFamily::Inet, libc::SOL_IP, 112),
        Family::V6 => (AddressFamily::Inet6, libc::SOL_IPV6, 168),
    };
    let flags = SockFlag::SOCK_CLOEXEC;
    let socket = socket(domain, SockType::Raw, flags, SockProtocol::Raw).ok()?;
    let ask = |option, length: usize, size: &[u8]| {
        let mut buffer = vec![0; length];
        buffer[..6].copy_from_slice(b"filter");
        buffer[32..32 + size.len()].copy_from_slice(size);
        let mut length = libc::socklen_t::try_from(length).ok()?;
        let (fd, room) = (socket.as_raw_fd(), buffer.as_mut_ptr().cast());
        // SAFETY: the kernel writes at most `length` bytes, which the buffer has.
        #[allow(unsafe_code)]
        let result = unsafe { libc::getsockopt(fd, level, option, room, &raw mut length) };
        (result == 0).then_some(buffer)
    };
    let mut info = ask(SO_GET_INFO, INFO, &[])?;
    let number = |at: usize| Some(u32::from_ne_bytes(info[at..at + 4].try_into().ok()?) as usize);
    let entries = ask(
        SO_GET_ENTRIES,
        ENTRIES + number(INFO - 4)?,
        &info[INFO - 4..],
    )?;
    let verdict = ENTRIES + number(FORWARD_POLICY)? + entry + VERDICT;
    info.extend(entries.get(verdict..verdict + 4)?);
    Some(info)
}
