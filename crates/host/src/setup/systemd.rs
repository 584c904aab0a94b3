//! Starts, stops and queries netpipe's systemd units for `netpipe setup`. It goes through
//! `systemctl`, which needs no D-Bus daemon and waits for jobs.
//!
//! A setup is often repeated on a host whose containers are running, so it restarts only the units
//! whose program, file or settings have changed. The caller reads each unit's `UnitStatus` before
//! changing anything; the same list later tells a rollback what to stop and start.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use super::units::{AGENT_SOCKET_UNIT, AGENT_UNIT, BOOT_UNIT, DRAIN_UNIT};
use netpipe_base::{Error, Result, ResultExt as _, command};

/// The socket path at which Docker looks for netpipe's plugin.
pub const DOCKER_PLUGIN_SOCKET: &str = "/run/docker/plugins/netpipe.sock";

/// Returns whether systemd is this host's init system (sd_booted(3)).
pub fn is_init_system() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// The state of a systemd unit, as `systemctl show` reports it.
#[derive(Debug, Clone, Default)]
pub struct UnitStatus {
    pub name: &'static str,
    pub load_state: String,
    pub active_state: String,
    pub unit_file_state: String,
    /// Whether the unit's file has changed since systemd read it.
    pub needs_reload: bool,
    /// Whether the unit's program has been replaced, or the agent's socket file deleted, since the
    /// unit started.
    pub is_outdated: bool,
}

impl UnitStatus {
    pub fn query(name: &'static str) -> Result<Self> {
        let properties_option =
            "--property=LoadState,ActiveState,UnitFileState,NeedDaemonReload,MainPID";
        let text = run_systemctl(&["show", properties_option], &[name])?;
        let property = |key: &str| {
            let mut pairs = text.lines().filter_map(|line| line.split_once('='));
            let pair = pairs.find(|(name, _)| *name == key);
            pair.map_or_default(|(_, value)| value.to_owned())
        };

        // When an upgrade replaces a running program, the kernel appends ` (deleted)` to the
        // process's `exe` link.
        let program = fs::read_link(format!("/proc/{}/exe", property("MainPID")));
        let is_replaced = program.is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"));
        let is_listening = name == AGENT_SOCKET_UNIT && property("ActiveState") == "active";
        Ok(Self {
            name,
            load_state: property("LoadState"),
            active_state: property("ActiveState"),
            unit_file_state: property("UnitFileState"),
            needs_reload: property("NeedDaemonReload") == "yes",
            is_outdated: is_replaced || (is_listening && !Path::new(DOCKER_PLUGIN_SOCKET).exists()),
        })
    }

    pub fn is_active(&self) -> bool {
        self.active_state == "active"
    }

    pub fn is_enabled(&self) -> bool {
        self.unit_file_state == "enabled"
    }

    pub fn is_masked(&self) -> bool {
        self.load_state == "masked"
    }
}

/// Runs `systemctl` with `arguments` and `units`, and returns its output. Does nothing if `units`
/// is empty, except for `daemon-reload`.
pub fn run_systemctl(arguments: &[&str], units: &[&str]) -> Result<String> {
    if units.is_empty() && arguments != ["daemon-reload"] {
        return Ok(String::new());
    }

    let output = Command::new("systemctl")
        .arg("--no-ask-password")
        .args(arguments)
        .args(units)
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .output()
        .or_fail_with(|| "cannot run systemctl".into())?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy_owned(output.stdout));
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    let command_line = command!("systemctl", ..arguments, ..units);
    let reason = stderr.lines().next().unwrap_or("it has failed");
    Err(Error::failed(format!("{command_line}: {reason}")))
}

fn list_names_of_matching_units(
    units: &[UnitStatus],
    predicate: impl Fn(&UnitStatus) -> bool,
) -> Vec<&'static str> {
    units.iter().filter(|unit| predicate(unit)).map(|unit| unit.name).collect()
}

/// Enables and starts units. `units` has their earlier states, in start order. An outdated unit is
/// restarted, and so is any unit but the agent's socket for which `needs_restart` returns true.
pub(super) fn enable_and_start_units(
    units: &[UnitStatus],
    needs_restart: impl Fn(&str) -> bool,
) -> Result<()> {
    // Reload systemd only if needed: a reload takes longer than everything else here.
    let needs_enable =
        |unit: &UnitStatus| !unit.is_enabled() || unit.needs_reload || needs_restart(unit.name);
    if units.iter().any(needs_enable) {
        // Use `--force`, because the enablement symlinks may still point to a copy of the packaged
        // unit.
        let names = list_names_of_matching_units(units, |_| true);
        run_systemctl(&["enable", "--force", "--no-reload"], &names)?;
        daemon_reload()?;
    }

    // Ignore errors: `reset-failed` fails for a unit that is not loaded, which has no failures to
    // reset.
    let _ = run_systemctl(
        &["reset-failed"],
        &list_names_of_matching_units(units, |unit| !unit.is_active()),
    );

    // An agent of the earlier program would undo the boot unit's repairs, and cut tenants off. In one
    // job, systemd stops it before that unit runs. A failure shows when each is started below.
    let has_outdated_agent = units.iter().any(|unit| unit.name == AGENT_UNIT && unit.is_outdated);
    let runs_boot_unit = units
        .iter()
        .any(|unit| unit.name == BOOT_UNIT && (!unit.is_active() || needs_restart(BOOT_UNIT)));
    let mut restarted: &[&str] = &[];
    if has_outdated_agent && runs_boot_unit {
        restarted = &[BOOT_UNIT, AGENT_UNIT];
        let _ = run_systemctl(&["restart"], restarted);
    }

    for unit in units {
        // Stop the agent first: systemd refuses to start a socket whose service is running.
        if unit.name == AGENT_SOCKET_UNIT && !unit.is_active() {
            run_systemctl(
                &["stop"],
                &list_names_of_matching_units(units, |unit| unit.name == AGENT_UNIT),
            )?;
        }

        // Avoid restarting the agent's socket, so that Docker's calls queue in the socket while the
        // agent restarts.
        let is_stale =
            unit.is_outdated || (unit.name != AGENT_SOCKET_UNIT && needs_restart(unit.name));
        let should_restart = is_stale && !restarted.contains(&unit.name);
        let mut arguments = vec![if should_restart { "restart" } else { "start" }];
        // Start the drain unit without waiting for its dependencies, whose order matters only at
        // shutdown. Waiting could deadlock: a container engine may be waiting for the unit that
        // runs this setup.
        if unit.name == DRAIN_UNIT {
            arguments.push("--job-mode=ignore-dependencies");
        }
        run_systemctl(&arguments, &[unit.name]).map_err(|_| start_failed_error(unit.name))?;
    }
    Ok(())
}

pub fn restart(unit: &str) -> Result<()> {
    run_systemctl(&["restart"], &[unit]).map(drop).map_err(|_| start_failed_error(unit))
}

fn start_failed_error(unit: &str) -> Error {
    Error::failed(format!("{unit} does not start"))
        .with_hint(format!("for the cause, see: {}", command!("journalctl -e -u", unit)))
}

pub(super) fn stop_and_disable_units(units: &[UnitStatus]) -> Result<()> {
    let loaded = list_names_of_matching_units(units, |unit| unit.load_state == "loaded");
    let enabled = list_names_of_matching_units(units, UnitStatus::is_enabled);
    let failed = list_names_of_matching_units(units, |unit| unit.active_state == "failed");

    run_systemctl(&["stop"], &loaded)?;
    run_systemctl(&["disable"], &enabled)?;
    let _ = run_systemctl(&["reset-failed"], &failed);
    Ok(())
}

pub(super) fn disable_if_stopped(name: &'static str) -> Result<()> {
    let unit = UnitStatus::query(name)?;
    if unit.is_enabled() && unit.active_state == "inactive" {
        run_systemctl(&["disable"], &[name])?;
    }
    Ok(())
}

pub(super) fn daemon_reload() -> Result<()> {
    run_systemctl(&["daemon-reload"], &[]).map(drop)
}

/// Stops the units that were not active in `before`, and disables those that were not enabled. Call
/// this while their files still exist.
pub(super) fn undo_start_and_enable(before: &[UnitStatus]) {
    let started_units = list_names_of_matching_units(before, |unit| !unit.is_active());
    let _ = run_systemctl(&["stop"], &started_units);
    let _ = run_systemctl(&["reset-failed"], &started_units);
    let _ = run_systemctl(
        &["disable"],
        &list_names_of_matching_units(before, |unit| !unit.is_enabled()),
    );
}

/// Enables the units that were enabled in `before`, and starts those that were active. Call this
/// after their files have been restored.
pub(super) fn restore_unit_states(
    before: &[UnitStatus],
    needs_restart: impl Fn(&str) -> bool,
) -> Result<()> {
    let enabled = list_names_of_matching_units(before, UnitStatus::is_enabled);
    let active = list_names_of_matching_units(before, UnitStatus::is_active);

    daemon_reload()?;
    run_systemctl(&["enable", "--force"], &enabled)?;
    let _ = run_systemctl(&["reset-failed"], &active);

    let should_restart = |unit: &UnitStatus| {
        unit.is_active() && unit.name != AGENT_SOCKET_UNIT && needs_restart(unit.name)
    };
    run_systemctl(&["restart"], &list_names_of_matching_units(before, should_restart))?;
    run_systemctl(&["start"], &active)?;
    Ok(())
}
