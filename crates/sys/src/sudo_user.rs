//! Runs a program, such as ssh, as the user who invoked netpipe through sudo, and shields it from
//! Ctrl-C.
//!
//! The keys, the SSH agent and the `~/.ssh/config` that the user expects to work are their own, not
//! root's. sudo has removed most of the environment, but the original is still readable in
//! `/proc/<PID>/environ` of the sudo process.
//!
//! Ctrl-C goes to each process in the terminal's foreground group. It is blocked in the child, so
//! that netpipe decides what happens to the connection.

use std::ffi::{CString, OsStr};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::process::Command;

use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::unistd::{Gid, Uid, getgrouplist, setgid, setgroups, setuid};

use netpipe_base::{Result, ResultExt as _};

struct Identity {
    user: Uid,
    group: Gid,
    supplementary_groups: Vec<Gid>,
}

impl Identity {
    /// Switches the calling process to this identity. The user is changed last, because changing
    /// the groups needs root.
    fn assume(&self) -> nix::Result<()> {
        setgroups(&self.supplementary_groups)?;
        setgid(self.group)?;
        setuid(self.user)
    }
}

/// Configures `command` to start with SIGINT (Ctrl-C) blocked. Under sudo, also restores the
/// invoking user's identity and environment, which includes the SSH agent's socket.
pub fn set_command_to_run_as_invoker(command: &mut Command) -> Result<()> {
    let identity = match find_sudo_invoker() {
        Some(invoker) => {
            copy_environment_of_sudo(command, invoker.sudo_pid)?;
            Some(Identity {
                user: invoker.user,
                group: invoker.group,
                supplementary_groups: supplementary_groups(&invoker),
            })
        }
        None => None,
    };

    // SAFETY: between fork and exec, the closure only makes system calls, and does not allocate.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(move || {
            // Block SIGINT rather than ignoring it: ssh installs a handler anyway when it shares a
            // connection (ControlMaster).
            sigprocmask(SigmaskHow::SIG_BLOCK, Some(&SigSet::from(Signal::SIGINT)), None)?;
            if let Some(identity) = &identity {
                identity.assume()?;
            }
            Ok(())
        });
    }
    Ok(())
}

/// Returns the numbers on the line of /proc/PID/status that starts with `key` (proc_pid_status(5)).
fn read_proc_status_numbers(pid: u32, key: &str) -> Vec<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(key));
    line.unwrap_or_default().split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

pub(crate) fn parent_of(pid: u32) -> Option<u32> {
    read_proc_status_numbers(pid, "PPid:").first().copied()
}

fn is_sudo_process(pid: u32) -> bool {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    matches!(name.trim_end(), "sudo" | "sudo-rs")
}

struct SudoInvoker {
    user: Uid,
    group: Gid,
    sudo_pid: u32,
}

/// Returns the user who ran sudo, or `None` if that user is root or the parent process is not sudo.
/// A command typed in a `sudo -i` root shell thus gives `None`, even though sudo's environment
/// variables are set there.
fn find_sudo_invoker() -> Option<SudoInvoker> {
    let env_number = |name| std::env::var(name).ok()?.parse::<u32>().ok();
    let user = env_number("SUDO_UID").filter(|id| *id != 0)?;
    let group = env_number("SUDO_GID")?;

    // sudo runs as two processes when it allocates a pseudo-terminal, so find the outermost.
    let ancestors = std::iter::successors(Some(parent_id()), |pid| parent_of(*pid));
    let outermost = ancestors.take_while(|pid| is_sudo_process(*pid)).last()?;
    Some(SudoInvoker { user: user.into(), group: group.into(), sudo_pid: outermost })
}

/// Returns the user's supplementary groups. They are read from the process that called sudo if
/// possible, because a static program cannot look up groups in a directory service.
fn supplementary_groups(invoker: &SudoInvoker) -> Vec<Gid> {
    // The parent of sudo is normally the user's shell. Its groups are used if that process really
    // runs as the user.
    if let Some(shell) = parent_of(invoker.sudo_pid)
        && read_proc_status_numbers(shell, "Uid:").first() == Some(&invoker.user.as_raw())
    {
        return read_proc_status_numbers(shell, "Groups:").into_iter().map(Gid::from).collect();
    }

    // The process that called sudo has gone or belongs to someone else, so look the groups up by
    // the user's name.
    let name = std::env::var("SUDO_USER").ok().and_then(|name| CString::new(name).ok());
    name.and_then(|name| getgrouplist(&name, invoker.group).ok()).unwrap_or_default()
}

fn copy_environment_of_sudo(command: &mut Command, sudo_pid: u32) -> Result<()> {
    let variables = fs::read(format!("/proc/{sudo_pid}/environ"))
        .or_fail_with(|| "cannot read the environment of sudo".into())?;

    command.env_clear();
    for pair in variables.split(|byte| *byte == 0) {
        if let Some(equals) = pair.iter().position(|byte| *byte == b'=')
            && equals > 0
        {
            let name = OsStr::from_bytes(&pair[..equals]);
            let value = OsStr::from_bytes(&pair[equals + 1..]);
            command.env(name, value);
        }
    }
    Ok(())
}
