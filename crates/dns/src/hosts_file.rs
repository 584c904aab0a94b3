//! Reads and caches the names in the host's `/etc/hosts`, see hosts(5).
//!
//! A container has an `/etc/hosts` of its own, so the DNS server answers from the host's too. Lines
//! such as `127.0.0.1 localhost` are skipped, because in a container that address would mean the
//! container itself.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;

const HOSTS_FILE: &str = "/etc/hosts";

/// Ad-blocking lists make /etc/hosts several megabytes large.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// The device, inode, size, and ctime in seconds and nanoseconds of a file.
type FileChangeStamp = (u64, u64, u64, i64, i64);

#[derive(Debug, Default)]
pub struct HostsFileCache {
    version: Option<FileChangeStamp>,
    /// The addresses of each name, keyed by the name in lower case.
    addresses: HashMap<String, Vec<IpAddr>>,
    /// The first name of each address.
    names: HashMap<IpAddr, String>,
}

impl HostsFileCache {
    pub fn reload_if_changed(&mut self) {
        let version = fs::metadata(HOSTS_FILE)
            .ok()
            .map(|meta| (meta.dev(), meta.ino(), meta.len(), meta.ctime(), meta.ctime_nsec()));
        if version == self.version {
            return;
        }

        *self = Self::default();
        // If the file cannot be opened, `version` stays `None`, so the next query tries again.
        let Ok(file) = File::open(HOSTS_FILE) else {
            return;
        };
        self.version = version;
        let lines = BufReader::new(file.take(MAX_FILE_BYTES)).split(b'\n');
        for line in lines.map_while(Result::ok) {
            self.load_line(&String::from_utf8_lossy(&line));
        }
    }

    fn load_line(&mut self, line: &str) {
        let before_comment = line.split('#').next().unwrap_or_default();
        let mut words = before_comment.split_ascii_whitespace();
        let address = words
            .next()
            .and_then(|word| word.parse::<IpAddr>().ok())
            .map(|address| address.to_canonical());
        let Some(address) = address.filter(is_address_usable_in_containers) else {
            return;
        };

        for name in words.map(|name| name.trim_end_matches('.')) {
            self.names.entry(address).or_insert_with(|| name.into());
            let addresses = self.addresses.entry(name.to_ascii_lowercase()).or_default();
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
    }

    pub(super) fn addresses_for_name(&self, name: &str) -> Option<&[IpAddr]> {
        self.addresses.get(&name.to_ascii_lowercase()).map(Vec::as_slice)
    }

    /// Returns the first name on the first line of /etc/hosts that has this address. Returns `None`
    /// for loopback, unspecified and IPv6 link-local addresses, which are not loaded.
    pub(super) fn name_for_address(&self, address: IpAddr) -> Option<&str> {
        self.names.get(&address).map(String::as_str)
    }
}

/// Returns whether an address refers to the same machine in a container as on the host.
fn is_address_usable_in_containers(address: &IpAddr) -> bool {
    let is_link_local = matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local());
    !(address.is_loopback() || address.is_unspecified() || is_link_local)
}
