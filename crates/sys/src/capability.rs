//! Reads the privileges of netpipe itself and of other processes from `/proc` (capabilities(7)).
//!
//! The *effective* set tells what netpipe may do now. The *bounding* set tells what a container
//! might do, because it limits what executing a program can grant.

use netpipe_base::{Error, Result, ResultExt};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capability {
    NetAdmin,
    NetRaw,
    SysPtrace,
    SysAdmin,
}

impl Capability {
    pub const ALL: [Self; 4] = [Self::NetAdmin, Self::SysAdmin, Self::SysPtrace, Self::NetRaw];

    /// Returns the capability's name and number, as defined in linux/capability.h.
    fn name_and_number(self) -> (&'static str, u32) {
        match self {
            Self::NetAdmin => ("CAP_NET_ADMIN", 12),
            Self::NetRaw => ("CAP_NET_RAW", 13),
            Self::SysPtrace => ("CAP_SYS_PTRACE", 19),
            Self::SysAdmin => ("CAP_SYS_ADMIN", 21),
        }
    }

    pub fn name(self) -> &'static str {
        let (name, _) = self.name_and_number();
        name
    }

    fn is_in_mask(self, mask: u64) -> bool {
        let (_, number) = self.name_and_number();
        mask & (1 << number) != 0
    }
}

/// Returns the capabilities of `Capability::ALL` that are in the calling thread's effective set.
pub fn read_effective_set() -> Result<Vec<Capability>> {
    let path = "/proc/thread-self/status";
    let text = std::fs::read_to_string(path).or_fail_with(|| format!("cannot read {path}"))?;
    let bits = parse_capability_mask(&text, "CapEff:")
        .ok_or_else(|| Error::failed(format!("{path} has no CapEff")))?;
    Ok(Capability::ALL.into_iter().filter(|capability| capability.is_in_mask(bits)).collect())
}

/// Returns whether the process's bounding set lacks the capability, so that executing a program
/// cannot grant it. False if the set cannot be read, as when the process has exited.
pub fn is_outside_bounding_set(pid: u32, capability: Capability) -> bool {
    read_bounding_set(pid).is_some_and(|mask| !capability.is_in_mask(mask))
}

/// Returns whether the process's bounding set has the capability, so that the process or its
/// children may gain it. False if the set cannot be read, as when the process has exited.
pub fn is_in_bounding_set(pid: u32, capability: Capability) -> bool {
    read_bounding_set(pid).is_some_and(|mask| capability.is_in_mask(mask))
}

fn read_bounding_set(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    parse_capability_mask(&status, "CapBnd:")
}

/// Parses the hexadecimal mask in the line of a `status` file that starts with `set`, such as
/// `CapEff:`. Returns `None` if the line is missing or malformed.
fn parse_capability_mask(status: &str, set: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(set))?;
    u64::from_str_radix(line.trim(), 16).ok()
}

pub fn require_root() -> Result<()> {
    if nix::unistd::geteuid().is_root() {
        Ok(())
    } else {
        Err(Error::failed("this command needs root").with_hint("run it with sudo"))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_effective_set_is_read() {
        let bits = |status| super::parse_capability_mask(status, "CapEff:");
        let status = "Name:\tcat\nCapPrm:\tffff\nCapEff:\t0000000000003000\n";
        assert_eq!(bits(status), Some(0x3000));
        assert_eq!(bits("CapEff:\tx\n"), None);
        assert_eq!(bits(""), None);
    }
}
