//! Runs a program on behalf of the user who typed the command.

use std::ffi::{CString, OsStr};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::process::Command;

use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::unistd::{Gid, Uid, getgrouplist, setgid, setgroups, setuid};

use netpipe_base::{Result, ResultExt as _};

/// The numbers in a line of /proc/PID/status (proc_pid_status(5)).
fn read_proc_status_numbers(pid: u32, key: &str) -> Vec<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(key));
    let words = line.unwrap_or_default().split_whitespace();
    words.filter_map(|word| word.parse().ok()).collect()
}

fn is_sudo_process(pid: u32) -> bool {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    matches!(name.trim_end(), "sudo" | "sudo-rs")
}

/// The user for whom sudo has started this process, and the process of that sudo. A root shell of `sudo -i` has
/// sudo's variables too, but the commands that are typed there are root's.
fn find_sudo_invoker() -> Option<(Uid, Gid, u32)> {
    let number = |name| std::env::var(name).ok()?.parse::<u32>().ok();
    let user = number("SUDO_UID").filter(|id| *id != 0)?;
    let group = number("SUDO_GID")?;
    // sudo runs as two processes if it gives the command a terminal of its own.
    let parent = |pid: &u32| read_proc_status_numbers(*pid, "PPid:").first().copied();
    let ancestors = std::iter::successors(Some(parent_id()), parent);
    let outermost = ancestors.take_while(|pid| is_sudo_process(*pid)).last()?;
    Some((user.into(), group.into(), outermost))
}

/// The user's supplementary groups. The process that called sudo also has those of a directory service, which a static
/// program cannot look up.
fn supplementary_groups(user: Uid, group: Gid, sudo: u32) -> Vec<Gid> {
    let is_users =
        |pid: &u32| read_proc_status_numbers(*pid, "Uid:").first() == Some(&user.as_raw());
    if let Some(shell) = read_proc_status_numbers(sudo, "PPid:")
        .into_iter()
        .find(is_users)
    {
        return read_proc_status_numbers(shell, "Groups:")
            .into_iter()
            .map(Gid::from)
            .collect();
    }
    let name = std::env::var("SUDO_USER")
        .ok()
        .and_then(|it| CString::new(it).ok());
    let found = name.and_then(|name| getgrouplist(&name, group).ok());
    found.unwrap_or_default()
}

/// Has a command ignore Ctrl-C. Under sudo, it also gets the identity and the environment that the user had before
/// sudo, such as the socket of the SSH agent.
pub fn set_command_to_run_as_invoker(command: &mut Command) -> Result<()> {
    let mut identity = None;
    if let Some((user, group, sudo)) = find_sudo_invoker() {
        let variables = fs::read(format!("/proc/{sudo}/environ"));
        let variables = variables.or_fail_with(|| "cannot read the environment of sudo".into())?;
        command.env_clear();
        for pair in variables.split(|byte| *byte == 0) {
            if let Some(at @ 1..) = pair.iter().position(|byte| *byte == b'=') {
                command.env(
                    OsStr::from_bytes(&pair[..at]),
                    OsStr::from_bytes(&pair[at + 1..]),
                );
            }
        }
        identity = Some((user, group, supplementary_groups(user, group, sudo)));
    }
    // SAFETY: between fork and exec it only makes system calls, which allocate nothing.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(move || {
            // ssh handles even an ignored SIGINT if it shares a connection (ControlMaster).
            sigprocmask(
                SigmaskHow::SIG_BLOCK,
                Some(&SigSet::from(Signal::SIGINT)),
                None,
            )?;
            if let Some((user, group, groups)) = &identity {
                setgroups(groups)?;
                setgid(*group)?;
                setuid(*user)?;
            }
            Ok(())
        });
    }
    Ok(())
}
