//! Which boot of the machine this is, and how far it has come.

use std::path::Path;
use std::process::Command;

use sha2::{Digest as _, Sha256};

use crate::procfile;
use crate::raw_ip_config::to_hex;
use netpipe_base::{Result, ResultExt};

/// The kernel's random id of this boot (random(4)): what a record made under another
/// one describes is gone from the kernel.
pub fn read_boot_id() -> Result<String> {
    let text = procfile::read("/proc/sys/kernel/random/boot_id")
        .or_fail_with(|| "cannot read the boot id".into())?;
    Ok(text.trim().to_owned())
}

/// How far the service manager has come in this boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootPhase {
    Starting,
    Running,
    Stopping,
}

/// The phase by systemd; none on a host without it. Only D-Bus tells it, and no file.
pub fn query_systemd_phase() -> Option<BootPhase> {
    if !Path::new("/run/systemd/system").exists() {
        return None;
    }
    let mut ask = Command::new("systemctl");
    // It would report its exit status in the name of the caller's service.
    ask.arg("is-system-running").env_remove("NOTIFY_SOCKET");
    match ask.output().ok()?.stdout.trim_ascii() {
        b"initializing" | b"starting" | b"maintenance" => Some(BootPhase::Starting),
        b"running" | b"degraded" => Some(BootPhase::Running),
        b"stopping" => Some(BootPhase::Stopping),
        _ => None,
    }
}

/// The identity of this machine, which also differs between clones as far as the firmware does: a
/// hash, because machine-id(5) asks not to show the id itself. None if there is nothing to identify
/// it.
pub fn hashed_machine_id() -> Option<String> {
    let sources = ["/sys/class/dmi/id/product_uuid", "/etc/machine-id"];
    for path in sources {
        let id = match std::fs::read(path) {
            // Another source would make another machine of this one than root's.
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => return None,
            found => found.unwrap_or_default(),
        };
        if !id.trim_ascii().is_empty() {
            let hash = Sha256::digest([b"netpipe ", id.trim_ascii()].concat());
            return Some(to_hex(&hash[..16]));
        }
    }
    None
}

/// The kernel's name for a host without a name (`include/linux/uts.h`, `UTS_NODENAME`).
const UNSET_HOSTNAME: &str = "(none)";

/// This host's name in the records (gethostname(2)); `localhost` if it has none.
pub fn read_hostname() -> Result<String> {
    let name = nix::unistd::gethostname().or_fail_with(|| "cannot read the host's name".into())?;
    let name = name.to_string_lossy();
    if name.is_empty() || name == UNSET_HOSTNAME {
        return Ok("localhost".into());
    }
    let plain = |c: char| c.is_ascii_graphic() && c != '/';
    Ok(name
        .chars()
        .map(|c| if plain(c) { c } else { '_' })
        .collect())
}

/// The release of the running kernel, as `uname -r` prints it; empty if it is not text.
pub fn kernel_release() -> String {
    let told = nix::sys::utsname::uname();
    let release = told
        .ok()
        .and_then(|told| Some(told.release().to_str()?.to_owned()));
    release.unwrap_or_default()
}

/// Before 6.2 `dev_change_name` in net/core/dev.c refuses that, and a link loses its routes when it is down.
pub fn can_rename_up_links(release: &str) -> bool {
    let mut parts = release
        .split(['.', '-'])
        .map(|part| part.parse::<u32>().ok());
    (parts.next().flatten(), parts.next().flatten()) >= (Some(6), Some(2))
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};
    use nix::unistd::sethostname;

    #[test]
    #[ignore = "needs root; scripts/test runs it"]
    fn a_host_without_a_name_is_localhost() {
        // A name of this thread's own: it ends with the test.
        unshare(CloneFlags::CLONE_NEWUTS).unwrap();
        for (name, shown) in [
            ("(none)", "localhost"),
            ("a/b c", "a_b_c"),
            ("web-1", "web-1"),
        ] {
            sethostname(name).unwrap();
            assert_eq!(super::read_hostname().unwrap(), shown);
        }
    }
}
