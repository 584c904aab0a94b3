//! Starts netpipe's DNS server for the agent.
//!
//! Containers must be able to resolve names while the agent is restarted, so the DNS server is a
//! separate process that outlives it. A starting agent compares its own `DnsLaunchConfig` with that
//! of the server, and finds one of these cases:
//!
//! - No server runs, as after a reboot. One is started.
//! - The server matches, as after a plain restart of the agent. It is left alone.
//! - The program file or the settings differ, as after an upgrade. The server restarts itself.
//! - The server needs another command line, or must move to or from systemd. It is stopped, and a
//!   new one is started.
//!
//! The agent then supervises the server in a thread. It leaves that to systemd only if systemd runs
//! the agent, the server's unit is installed, and the server needs no command-line options.
//!
//! While the server runs, the DNS servers of the container engines, Docker and Podman, may be
//! blocked in containers. So whenever the server is stopped for good, those *fallbacks* have to be
//! unblocked.

use std::io::{BufRead as _, Write as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::mpsc;
use std::time::Duration;
use std::{env, io, thread};

use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::work::SettingsFingerprint;
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_context::{HostGlobalOptions, ResolvedHostOptions};
use netpipe_host::dns::fallback::stop_dns_and_unblock_fallbacks;
use netpipe_host::setup::{SetupPaths, systemd, units};
use netpipe_sys::mounts::is_same_file;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{process, watch, watchdog};

const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// A function that writes one JSON log line to stdout. `None` if the log format is text, which goes
/// to stderr.
type JsonLogWriter = Option<fn(&serde_json::Value)>;

#[derive(Clone, Copy)]
pub enum DnsServerMode {
    Off,
    On(JsonLogWriter),
}

/// Starts or stops the DNS server in a background thread.
///
/// Nothing is sent on the returned channel: it disconnects when that thread has finished.
pub(crate) fn start_or_stop_server(
    mode: DnsServerMode,
    options: &HostGlobalOptions,
    settings: &ResolvedHostOptions,
    interrupt: Interrupt,
) -> mpsc::Receiver<()> {
    let options = options.clone();
    let settings = settings.clone();
    let (done_tx, done_rx) = mpsc::channel();

    thread::spawn(move || {
        // Dropping the sender at the end of the thread disconnects the channel.
        let _done_tx = done_tx;
        let DnsServerMode::On(json_log) = mode else {
            return stop_dns_and_unblock_fallbacks(&settings.state_dir);
        };
        ensure_server_running(&options, &settings, json_log, interrupt);
        wait_until_server_responds(&settings.state_dir);
    });
    done_rx
}

/// The program and settings that a DNS server was started with.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DnsLaunchConfig {
    program: PathBuf,
    /// The global command-line options that locate the records.
    options: Vec<String>,
    /// Whether the server runs as a systemd unit. The unit cannot take `options`.
    is_unit: bool,
    /// The inode of the program file, used to detect an upgrade.
    inode: u64,
    /// A digest of the resolved settings, without the engine and the Open vSwitch database.
    settings: Vec<u8>,
}

/// The global options that are not passed to the DNS server as arguments.
const OPTIONS_NOT_PASSED: [&str; 3] = ["engine", "ovs-db", "kv-user"];

fn format_option_arg(key: &str, value: serde_json::Value) -> String {
    let values = match value {
        serde_json::Value::Array(values) => values,
        value => vec![value],
    };
    let texts: Vec<_> = values
        .iter()
        // Take a string as it is, because `to_string` would put JSON quotes around it.
        .map(|value| value.as_str().map_or_else(|| value.to_string(), Into::into))
        .collect();
    format!("--{key}={}", texts.join(","))
}

impl DnsLaunchConfig {
    /// Returns the configuration that a server would have if this process started it now.
    pub fn new(options: &HostGlobalOptions, settings: &ResolvedHostOptions) -> Self {
        let mut args = Vec::new();
        for (key, value) in options.list_option_names_and_values() {
            if let Some(value) = value
                && !OPTIONS_NOT_PASSED.contains(&key)
            {
                args.push(format_option_arg(key, value));
            }
        }

        let has_unit =
            SetupPaths::under_root("/".as_ref()).effective_unit_file(units::DNS_UNIT).is_file();

        Self {
            program: env::current_exe().unwrap_or_default(),
            // systemd sets `NOTIFY_SOCKET` for the agent's unit, so the variable shows that systemd
            // runs the agent.
            is_unit: env::var_os("NOTIFY_SOCKET").is_some() && has_unit && args.is_empty(),
            options: args,
            inode: std::fs::metadata("/proc/self/exe").map_or(0, |metadata| metadata.ino()),
            settings: SettingsFingerprint::new(
                options,
                &ResolvedHostOptions { engine: None, ovs_db: None, ..settings.clone() },
            )
            .digest,
        }
    }
}

/// Stops the DNS server if the agent runs in a container. The server cannot outlive the agent
/// there, so the engines' own DNS servers must take over.
pub fn stop_server_if_agent_in_container(state_dir: &Path) {
    if has_other_root_than_init() {
        stop_dns_and_unblock_fallbacks(state_dir);
    }
}

/// Returns whether this process has another root directory than PID 1, which is the case in a
/// container that shares the host's processes.
fn has_other_root_than_init() -> bool {
    let init_root = Path::new("/proc/1/root");
    !is_same_file("/".as_ref(), init_root) && init_root.exists()
}

/// Ensures that a DNS server runs with this agent's program and settings. A server that already has
/// them is left running.
fn ensure_server_running(
    options: &HostGlobalOptions,
    settings: &ResolvedHostOptions,
    json_log: JsonLogWriter,
    interrupt: Interrupt,
) {
    let desired = DnsLaunchConfig::new(options, settings);
    let state_dir = settings.state_dir.clone();
    stop_or_restart_outdated_server(&state_dir, &desired);

    // Leave the server to systemd if possible. If systemd refuses, supervise the server here.
    if desired.is_unit && ensure_dns_systemd_unit_running(&state_dir) {
        return;
    }

    let kv_user = options.remote.kv_user.clone();
    thread::spawn(move || {
        supervise_server(&state_dir, &desired.options, kv_user.as_deref(), json_log, &interrupt);
    });
}

/// Has systemd start the server unless it runs already. Returns `false` if systemd refuses.
fn ensure_dns_systemd_unit_running(state_dir: &Path) -> bool {
    if agent::dns_server_pid(state_dir).is_some() {
        return true;
    }
    // Use `restart` instead of `start`: a unit that was just asked to stop may still count as active.
    systemd::run_systemctl(&["restart", "--no-block"], &[units::DNS_UNIT]).is_ok()
}

/// Keeps a server running with the global options `args`, until the agent is interrupted or the
/// state directory is removed.
fn supervise_server(
    state_dir: &Path,
    args: &[String],
    kv_user: Option<&str>,
    json_log: JsonLogWriter,
    interrupt: &Interrupt,
) {
    while state_dir.exists() && interrupt.fail_if_interrupted().is_ok() {
        let pid = match agent::dns_server_pid(state_dir) {
            Some(pid) => Ok(pid),
            None => spawn_server(args, kv_user, json_log),
        };
        let started = std::time::Instant::now();
        match pid.and_then(wait_for_exit_or_kill_if_hung) {
            Ok(()) => tracing::info!("the DNS server has stopped, and is being restarted"),
            Err(error) => tracing::warn!(%error, "cannot start the DNS server"),
        }
        thread::sleep(MIN_RESTART_INTERVAL.saturating_sub(started.elapsed()));
    }
}

/// Stops a running DNS server that does not match `desired`. If its command line stays the same,
/// the server restarts itself instead, and this function waits for it.
fn stop_or_restart_outdated_server(state_dir: &Path, desired: &DnsLaunchConfig) {
    if agent::dns_server_pid(state_dir).is_none() {
        return;
    }
    // A server that does not answer cannot be compared, and is left as it is.
    let Some(running) = query_running_server_config(state_dir) else {
        return;
    };
    if running == *desired {
        return;
    }

    let can_restart_in_place = running.program == desired.program
        && running.options == desired.options
        && running.is_unit == desired.is_unit;
    if can_restart_in_place {
        agent::call_dns_control_socket(state_dir, &DnsControlRequest::Restart);
        wait_until_server_responds(state_dir);
    } else {
        agent::call_dns_control_socket(state_dir, &DnsControlRequest::Stop);
    }
}

const STDOUT_FD: u8 = 1;
const STDERR_FD: u8 = 2;

fn spawn_server(
    args: &[String],
    kv_user: Option<&str>,
    json_log: JsonLogWriter,
) -> io::Result<u32> {
    let mut command =
        // `ParentDeathPolicy::None` lets the server live on when the agent exits.
        process::set_cloexec_and_build_self_command(process::ParentDeathPolicy::None)?;
    command.arg("dns-server").args(args).current_dir(".");
    // Pass the store's login in the environment, which other users cannot read in the process list.
    if let Some(user) = kv_user {
        command.env("NETPIPE_KV_USER", user);
    }
    command.env("NETPIPE_LOG_FORMAT", json_log.map_or("text", |_| "json"));

    let stdout = build_stdio_forwarding_server_output(STDOUT_FD, move |line| {
        if let (Some(log), Ok(line)) = (json_log, line.parse()) {
            log(&line);
        }
    })?;
    let stderr = build_stdio_forwarding_server_output(STDERR_FD, |line| {
        let _ = writeln!(io::stderr(), "{line}");
    })?;
    let child = command.stdout(stdout).stderr(stderr).spawn()?;
    Ok(child.id())
}

/// Returns the `Stdio` that connects the DNS server to the agent's output `fd`.
///
/// If `fd` is a pipe, a thread forwards the server's lines instead. The pipe's reader may wait for
/// it to close when the agent exits, and the server, which lives on, would keep it open.
fn build_stdio_forwarding_server_output(
    fd: u8,
    write: impl Fn(String) + Send + 'static,
) -> io::Result<Stdio> {
    if !std::fs::metadata(format!("/proc/self/fd/{fd}"))?.file_type().is_fifo() {
        return Ok(Stdio::inherit());
    }

    let (reader, writer) = io::pipe()?;
    let lines = io::BufReader::new(reader).lines();
    thread::spawn(move || lines.map_while(Result::ok).for_each(write));
    Ok(writer.into())
}

/// Queries the running DNS server's launch configuration, waiting for a server that is still
/// starting. Returns `None` if no answer arrives.
fn query_running_server_config(state_dir: &Path) -> Option<DnsLaunchConfig> {
    agent::call_dns_control_socket_with_retries(state_dir, &DnsControlRequest::Identity)
}

/// Waits for the server to answer a query, and discards the answer. Also returns if no answer
/// arrives.
fn wait_until_server_responds(state_dir: &Path) {
    query_running_server_config(state_dir);
}

/// Waits until the DNS server exits, killing it if it hangs, and reaps it if it is a child.
fn wait_for_exit_or_kill_if_hung(pid: u32) -> io::Result<()> {
    watchdog::watch_process_and_kill_if_hung(pid, &watch::open_pidfd(pid)?);
    let _ = waitpid(Pid::from_raw(pid.cast_signed()), Some(WaitPidFlag::WNOHANG));
    Ok(())
}
