//! Asks and tells systemd, through `systemctl`: it needs no D-Bus daemon, and waits for jobs.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use super::units::{AGENT_SOCKET_UNIT, AGENT_UNIT, DRAIN_UNIT};
use netpipe_base::{Error, Result, ResultExt as _};

/// The path at which Docker looks for the plugin.
pub const DOCKER_PLUGIN_SOCKET: &str = "/run/docker/plugins/netpipe.sock";

/// Whether systemd is this host's init (sd_booted(3)).
pub fn is_init_system() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// What systemd knows of a unit, in the words of `systemctl show`.
#[derive(Debug, Clone, Default)]
pub struct UnitStatus {
    pub name: &'static str,
    pub load: String,
    pub active: String,
    pub file: String,
    /// Whether its file has changed since systemd read it.
    pub needs_reload: bool,
    /// Whether its program has been replaced, or its socket's file deleted, since it started.
    pub is_outdated: bool,
}

impl UnitStatus {
    pub fn query(name: &'static str) -> Result<Self> {
        let asked = "--property=LoadState,ActiveState,UnitFileState,NeedDaemonReload,MainPID";
        let text = run_systemctl(&["show", asked], &[name])?;
        let value = |key: &str| {
            let mut pairs = text.lines().filter_map(|line| line.split_once('='));
            let found = pairs.find(|(name, _)| *name == key);
            found.map(|(_, value)| value.to_owned()).unwrap_or_default()
        };
        let program = fs::read_link(format!("/proc/{}/exe", value("MainPID")));
        let is_replaced = program.is_ok_and(|it| it.to_string_lossy().ends_with(" (deleted)"));
        let is_listening = name == AGENT_SOCKET_UNIT && value("ActiveState") == "active";
        Ok(Self {
            name,
            load: value("LoadState"),
            active: value("ActiveState"),
            file: value("UnitFileState"),
            needs_reload: value("NeedDaemonReload") == "yes",
            is_outdated: is_replaced || is_listening && !Path::new(DOCKER_PLUGIN_SOCKET).exists(),
        })
    }

    pub fn is_active(&self) -> bool {
        self.active == "active"
    }

    pub fn is_enabled(&self) -> bool {
        self.file == "enabled"
    }

    pub fn is_masked(&self) -> bool {
        self.load == "masked"
    }
}

/// Runs nothing for no units.
pub fn run_systemctl(words: &[&str], units: &[&str]) -> Result<String> {
    if units.is_empty() && words != ["daemon-reload"] {
        return Ok(String::new());
    }
    let mut command = Command::new("systemctl");
    command.arg("--no-ask-password").args(words).args(units);
    let ended = command
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .output();
    let ended = ended.or_fail_with(|| "cannot run systemctl".into())?;
    if ended.status.success() {
        return Ok(String::from_utf8_lossy(&ended.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&ended.stderr);
    let line = [words, units].concat().join(" ");
    let why = said.lines().next().unwrap_or("it has failed");
    Err(Error::failed(format!("systemctl {line}: {why}")))
}

fn filter_unit_names(
    units: &[UnitStatus],
    which: impl Fn(&UnitStatus) -> bool,
) -> Vec<&'static str> {
    let units = units.iter().filter(|unit| which(unit));
    units.map(|unit| unit.name).collect()
}

/// Enables and starts units, given in their order and as they were. Those that have `changed` start
/// again.
pub(super) fn enable_and_start_units(
    units: &[UnitStatus],
    changed: impl Fn(&str) -> bool,
) -> Result<()> {
    // A reload takes longer than all the rest.
    let is_new = |it: &UnitStatus| !it.is_enabled() || it.needs_reload || changed(it.name);
    if units.iter().any(is_new) {
        // The links may still lead to a copy of the packaged unit.
        let all = filter_unit_names(units, |_| true);
        run_systemctl(&["enable", "--force", "--no-reload"], &all)?;
        daemon_reload()?;
    }
    // It fails for a unit that is not loaded, which has no failures to forget.
    let _ = run_systemctl(
        &["reset-failed"],
        &filter_unit_names(units, |it| !it.is_active()),
    );
    for unit in units {
        // systemd refuses a socket whose service runs.
        if unit.name == AGENT_SOCKET_UNIT && !unit.is_active() {
            run_systemctl(
                &["stop"],
                &filter_unit_names(units, |it| it.name == AGENT_UNIT),
            )?;
        }
        // Docker's calls wait in the socket while the agent restarts.
        let again = unit.is_outdated || unit.name != AGENT_SOCKET_UNIT && changed(unit.name);
        let mut words = vec![if again { "restart" } else { "start" }];
        // Its order only matters at the shutdown, and an engine may be waiting for the unit that runs this setup.
        words.extend((unit.name == DRAIN_UNIT).then_some("--job-mode=ignore-dependencies"));
        let started = run_systemctl(&words, &[unit.name]);
        started.map_err(|_| start_failed_error(unit.name))?;
    }
    Ok(())
}

pub fn restart(unit: &str) -> Result<()> {
    let restarted = run_systemctl(&["restart"], &[unit]);
    restarted.map(drop).map_err(|_| start_failed_error(unit))
}

fn start_failed_error(unit: &str) -> Error {
    Error::failed(format!("{unit} does not start"))
        .with_hint(format!("its reason is in: journalctl -e -u {unit}"))
}

/// Disables and stops units.
pub(super) fn stop_and_disable_units(units: &[UnitStatus]) -> Result<()> {
    run_systemctl(
        &["stop"],
        &filter_unit_names(units, |it| it.load == "loaded"),
    )?;
    run_systemctl(
        &["disable"],
        &filter_unit_names(units, UnitStatus::is_enabled),
    )?;
    let _ = run_systemctl(
        &["reset-failed"],
        &filter_unit_names(units, |it| it.active == "failed"),
    );
    Ok(())
}

/// Disables a unit that is enabled and has been stopped.
pub(super) fn disable_if_stopped(name: &'static str) -> Result<()> {
    let unit = [UnitStatus::query(name)?];
    let is_stopped = |it: &UnitStatus| it.is_enabled() && it.active == "inactive";
    run_systemctl(&["disable"], &filter_unit_names(&unit, is_stopped)).map(drop)
}

pub(super) fn daemon_reload() -> Result<()> {
    run_systemctl(&["daemon-reload"], &[]).map(drop)
}

/// Takes back what was started or enabled, while its files are still there.
pub(super) fn undo_start_and_enable(before: &[UnitStatus]) {
    let new = filter_unit_names(before, |it| !it.is_active());
    let _ = run_systemctl(&["stop"], &new);
    let _ = run_systemctl(&["reset-failed"], &new);
    let _ = run_systemctl(
        &["disable"],
        &filter_unit_names(before, |it| !it.is_enabled()),
    );
}

/// Brings back what ran or was enabled, once its files are as they were.
pub(super) fn restore_unit_states(
    before: &[UnitStatus],
    changed: impl Fn(&str) -> bool,
) -> Result<()> {
    daemon_reload()?;
    run_systemctl(
        &["enable", "--force"],
        &filter_unit_names(before, UnitStatus::is_enabled),
    )?;
    let _ = run_systemctl(
        &["reset-failed"],
        &filter_unit_names(before, UnitStatus::is_active),
    );
    let again =
        |it: &UnitStatus| it.is_active() && it.name != AGENT_SOCKET_UNIT && changed(it.name);
    run_systemctl(&["restart"], &filter_unit_names(before, again))?;
    run_systemctl(
        &["start"],
        &filter_unit_names(before, UnitStatus::is_active),
    )
    .map(drop)
}
