//! Identifies the machine, its kernel and its current boot, and reports how far booting has
//! progressed.
//!
//! Records survive a reboot, which links do not, and several hosts can share a store. These ids
//! tell which host wrote a record, and in which boot.

use std::path::Path;
use std::process::Command;

use sha2::{Digest as _, Sha256};

use crate::procfile;
use netpipe_base::{Result, ResultExt};

/// Returns the kernel's random id for this boot (random(4)). If a record has a different boot id,
/// the kernel objects that it describes no longer exist.
pub fn read_boot_id() -> Result<String> {
    let text = procfile::read("/proc/sys/kernel/random/boot_id")
        .or_fail_with(|| "cannot read the boot id".into())?;
    Ok(text.trim().to_owned())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootPhase {
    Starting,
    Running,
    Stopping,
}

/// Returns systemd's boot phase, or `None` if the host has no systemd or the phase cannot be
/// determined. Runs `systemctl`, because the state is available only over D-Bus.
pub fn query_systemd_phase() -> Option<BootPhase> {
    // systemd creates the directory `/run/systemd/system` when it is the host's init process
    // (sd_booted(3)).
    if !Path::new("/run/systemd/system").exists() {
        return None;
    }

    let mut systemctl = Command::new("systemctl");
    // Remove `NOTIFY_SOCKET`, or systemctl would report its exit status as if it were the calling
    // service.
    systemctl.arg("is-system-running").env_remove("NOTIFY_SOCKET");
    match systemctl.output().ok()?.stdout.trim_ascii() {
        b"initializing" | b"starting" | b"maintenance" => Some(BootPhase::Starting),
        b"running" | b"degraded" => Some(BootPhase::Running),
        b"stopping" => Some(BootPhase::Stopping),
        _ => None,
    }
}

/// Returns a hash of the firmware's UUID, or else of /etc/machine-id. The UUID comes first because
/// it usually differs between cloned machines. Returns `None` if neither exists, or if permission
/// is denied. The id is hashed because machine-id(5) says not to expose the raw value.
pub fn hashed_machine_id() -> Option<String> {
    const MACHINE_ID_BYTES: usize = 16;

    let sources = ["/sys/class/dmi/id/product_uuid", "/etc/machine-id"];
    for path in sources {
        let id = match std::fs::read(path) {
            // Do not fall back to the next file: an unprivileged user would get a different machine
            // id than root.
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => return None,
            result => result.unwrap_or_default(),
        };
        if !id.trim_ascii().is_empty() {
            // The prefix makes the hash differ from other programs' hashes of the same id.
            let hash = Sha256::digest([b"netpipe ", id.trim_ascii()].concat());
            return Some(hex::encode(&hash[..MACHINE_ID_BYTES]));
        }
    }
    None
}

/// The hostname that the kernel reports when none has been set (`include/linux/uts.h`,
/// `UTS_NODENAME`).
const UNSET_HOSTNAME: &str = "(none)";

/// Returns the hostname as netpipe stores it in records (gethostname(2)), or `localhost` if none is
/// set. Slashes, spaces and characters outside printable ASCII become `_`.
pub fn read_hostname() -> Result<String> {
    let name = nix::unistd::gethostname().or_fail_with(|| "cannot read the host's name".into())?;
    let name = name.to_string_lossy();
    if name.is_empty() || name == UNSET_HOSTNAME {
        return Ok("localhost".into());
    }

    let is_allowed = |c: char| c.is_ascii_graphic() && c != '/';
    Ok(name.chars().map(|c| if is_allowed(c) { c } else { '_' }).collect())
}

/// Returns the running kernel's release, as `uname -r` prints it, or an empty string if it is not
/// UTF-8.
pub fn kernel_release() -> String {
    nix::sys::utsname::uname()
        .ok()
        .and_then(|uname| Some(uname.release().to_str()?.to_owned()))
        .unwrap_or_default()
}

/// Returns whether this kernel release can rename a link that is up. Before 6.2, `dev_change_name`
/// in net/core/dev.c refuses, and setting the link down first would delete its routes.
pub fn can_rename_up_links(release: &str) -> bool {
    let mut parts = release.split(['.', '-']).map(|part| part.parse::<u32>().ok());
    let major = parts.next().flatten();
    let minor = parts.next().flatten();
    // A part that is missing or not a number is `None`, which is less than any number.
    (major, minor) >= (Some(6), Some(2))
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};
    use nix::unistd::sethostname;

    #[test]
    #[ignore = "needs root; scripts/test runs it"]
    fn a_host_without_a_name_is_localhost() {
        // Give this thread a private UTS namespace, so that the hostname changes end with the test.
        unshare(CloneFlags::CLONE_NEWUTS).unwrap();
        for (name, expected) in [("(none)", "localhost"), ("a/b c", "a_b_c"), ("web-1", "web-1")] {
            sethostname(name).unwrap();
            assert_eq!(super::read_hostname().unwrap(), expected);
        }
    }
}
