//! Gives a user who has forgotten `sudo` one error, whichever file, socket or system call has
//! refused the command first.
//!
//! The failure is translated afterwards, because many commands work without root: those that only
//! read, use their own `--state-dir`, or run with capabilities or in a user namespace.

use std::env;
use std::ffi::OsString;
use std::path::Path;

use super::secrets::may_reveal_secret;
use netpipe_base::{Error, Result, command};

use netpipe_store::local::STORE_FILE_NAME;
use netpipe_sys::capability::{self, Capability};

/// The directories in which sudo finds programs by default (`secure_path` in sudoers(5)).
const SUDO_PATH: [&str; 6] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// The phrases with which an error or its hint reports missing privileges. Most causes arrive as
/// text only. The capital letter tells the kernel's `EACCES` from etcd's "permission denied", which
/// root would get too.
const DENIAL_PHRASES: [&str; 5] =
    ["Permission denied", "not permitted", "needs root", "run as root", "run it as root"];

/// The variables, apart from netpipe's own, that select the container engine or Open vSwitch.
const FOREIGN_VARIABLES: [&str; 4] =
    ["DOCKER_CONFIG", "DOCKER_CONTEXT", "DOCKER_HOST", "OVS_RUNDIR"];

/// Fails if an ordinary user cannot look into `state_dir`. Its files then seem not to exist, so a
/// command would report an empty host.
pub(super) fn require_readable_state_dir(state_dir: &Path) -> Result<()> {
    match state_dir.join(STORE_FILE_NAME).try_exists() {
        Err(error) if is_permission_error_of_non_root_user(&error.to_string()) => {
            Err(build_needs_root_error())
        }
        _ => Ok(()),
    }
}

fn build_needs_root_error() -> Error {
    let args: Vec<OsString> = env::args_os().collect();
    Error::failed("netpipe needs root").with_hint(format_sudo_command(&args))
}

/// Replaces `error` if it says that an ordinary user lacks a permission.
pub(super) fn replace_permission_error(error: Error) -> Error {
    let text = format!("{error}\n{}", error.hints().join("\n"));
    // Other exit codes, such as that of a program that `exec` may not run, have other remedies.
    if error.exit_code() != 1 || !is_permission_error_of_non_root_user(&text) {
        return error;
    }

    let args: Vec<OsString> = env::args_os().collect();
    // A file that the user has named may simply have the wrong owner, so its name stays.
    if args
        .iter()
        .skip(1)
        .any(|arg| text.contains(&format!("cannot read `{}`", arg.to_string_lossy())))
    {
        return error.with_hint(format_sudo_command(&args));
    }
    build_needs_root_error()
}

/// Returns whether `text` reports missing privileges, and this process has none. A process that
/// was given some capabilities needs to learn which one is missing.
pub(super) fn is_permission_error_of_non_root_user(text: &str) -> bool {
    DENIAL_PHRASES.iter().any(|phrase| text.contains(phrase))
        && capability::require_root().is_err()
        && capability::read_effective_set().is_ok_and(|set| !set.contains(&Capability::NetAdmin))
}

fn format_sudo_command(args: &[OsString]) -> String {
    let mut words: Vec<String> =
        args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
    if words.iter().skip(1).any(|word| may_reveal_secret(word)) {
        return "run the same command with sudo".into();
    }
    if let Some(program) = words.first_mut()
        && let Some(path) = find_program_unknown_to_sudo(program)
    {
        *program = path;
    }

    // sudo would drop the variables that select the store and the engine.
    let mut variables: Vec<String> = env::vars_os()
        .filter_map(|(name, _)| name.into_string().ok())
        .filter(|name| name.starts_with("NETPIPE_") || FOREIGN_VARIABLES.contains(&name.as_str()))
        .collect();
    variables.sort();
    if !variables.is_empty() {
        words.insert(0, format!("--preserve-env={}", variables.join(",")));
    }

    command!("sudo", ..words).into()
}

/// Returns the path of a program that the user's `PATH` leads to, as in ~/.cargo/bin, if sudo would
/// find another program or none.
fn find_program_unknown_to_sudo(program: &str) -> Option<String> {
    if program.contains('/') {
        return None;
    }

    let find_in = |directory: &Path| Some(directory.join(program)).filter(|path| path.exists());
    let users_path =
        env::split_paths(&env::var_os("PATH")?).find_map(|directory| find_in(&directory))?;
    let sudos_path = SUDO_PATH.into_iter().find_map(|directory| find_in(Path::new(directory)));
    let is_same =
        sudos_path.is_some_and(|path| path.canonicalize().ok() == users_path.canonicalize().ok());
    (!is_same).then(|| users_path.display().to_string())
}
