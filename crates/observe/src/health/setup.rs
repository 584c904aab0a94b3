//! The checks of `netpipe status` and `netpipe doctor` for the files and systemd units that
//! `netpipe setup` installs.
//!
//! They name netpipe's program by its path, so they break if someone moves it. One that is not
//! installed is no fault, because a user who attaches containers by hand needs none of them.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::finding::{Finding, FindingCode, FindingStatus};
use netpipe_base::command;
use netpipe_containers::EngineInfo;
use netpipe_containers::engine_info::CdiSupport;
use netpipe_context::Context;
use netpipe_context::settings_file::SettingsFile;
use netpipe_host::setup::systemd::{self, UnitStatus};
use netpipe_host::setup::units::{
    AGENT_SOCKET_UNIT, AGENT_UNIT, BOOT_UNIT, DRAIN_UNIT, MEMBER_UNIT,
};
use netpipe_host::setup::{self, SetupPaths, cdi_devices, files};

const SETUP_HINT: &str = "netpipe setup";
const DEVICES_CHECK_NAME: &str = "engine devices";

/// Checks the hooks, the units and the engine's configuration. The engine is queried only if
/// `engine_responds`, which avoids a second timeout.
pub fn check_installed_hooks_and_units(
    ctx: &Context,
    paths: &SetupPaths,
    engine_responds: bool,
) -> Vec<Finding> {
    let mut findings = vec![
        check_cdi_file(ctx, &paths.cdi_spec_file()),
        check_installed_file("Podman hook", &paths.oci_hook_file()),
    ];
    let is_member_configured =
        SettingsFile::load_from_root(&paths.root).is_ok_and(|settings| settings.member.is_some());
    findings.extend(check_systemd_units(paths, is_member_configured));
    if !engine_responds {
        return findings;
    }

    let engine = ctx.connect_engine();
    match engine.and_then(|mut engine| engine.query_info(&ctx.interrupt)) {
        Ok(engine_info) if engine_info.is_snap() => {
            let detail = "Docker's snap cannot run netpipe, so `--device netpipe/net=…` and the label \
                 `netpipe.attach` do not work";
            findings.push(FindingCode::HostSetup.finding(DEVICES_CHECK_NAME, detail).with_fix(
                "use `--network NAME` or `netpipe attach`, or install Docker's own packages",
            ));
        }
        Ok(engine_info) => {
            findings.push(check_engine_reads_cdi(&engine_info, paths));
            findings.extend(check_netpipe_runtime_in_docker(&engine_info));
        }
        Err(error) => {
            findings.push(FindingCode::HostSetup.finding_from_error(DEVICES_CHECK_NAME, &error));
        }
    }
    findings
}

/// Checks a hook, CDI or unit file. The file must be writable only by its owner, override no
/// settings, and name a program that exists. A missing file gives only an informational finding.
fn check_installed_file(check_name: &str, path: &Path) -> Finding {
    let path_text = path.display();
    let program = match setup::read_program_path_from_hook_or_unit(path) {
        Ok(Some(program)) => program,
        Ok(None) => {
            return Finding::info(check_name, format!("{path_text} does not exist"))
                .with_fix(SETUP_HINT);
        }
        Err(error) => {
            return FindingCode::HostSetup
                .finding_from_error(check_name, &error)
                .with_fix(SETUP_HINT);
        }
    };

    let detail = if !files::is_writable_only_by_owner(path) {
        format!("other users can write {path_text}")
    } else if file_passes_global_setting_flags(path) {
        format!("{path_text} has options of its own, which override the settings")
    } else if !program.exists() {
        let program = program.display();
        format!("{path_text} refers to {program}, which does not exist")
    } else {
        return Finding::ok(check_name, format!("{path_text}"));
    };
    FindingCode::HostSetup.finding(check_name, detail).with_fix(SETUP_HINT)
}

/// Returns whether the file passes an option that belongs in the settings file.
fn file_passes_global_setting_flags(path: &Path) -> bool {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    ["--kv", "--host-name", "--ovs-db"].iter().any(|flag| text.contains(flag))
}

fn check_systemd_units(paths: &SetupPaths, is_member_configured: bool) -> Vec<Finding> {
    // `is_host` is false if the files are under another root directory, which this host's systemd
    // knows nothing about.
    let can_query_systemd = paths.is_host && systemd::is_init_system();
    let units = [MEMBER_UNIT, BOOT_UNIT, AGENT_SOCKET_UNIT, AGENT_UNIT, DRAIN_UNIT];

    let mut findings = Vec::new();
    for name in units {
        let query_result =
            if can_query_systemd { UnitStatus::query(name).map(Some) } else { Ok(None) };
        let unit = match query_result {
            Ok(unit) => unit,
            Err(error) => {
                findings.push(FindingCode::HostSetup.finding_from_error(name, &error));
                continue;
            }
        };

        let is_needed = name != MEMBER_UNIT
            || is_member_configured
            || unit.as_ref().is_some_and(is_enabled_or_started);
        if is_needed {
            findings.extend(check_systemd_unit_file_and_state(
                name,
                &paths.effective_unit_file(name),
                unit.as_ref(),
            ));
        }
    }
    findings
}

fn is_enabled_or_started(unit: &UnitStatus) -> bool {
    unit.is_enabled() || unit.active_state != "inactive"
}

/// Returns at most one finding for a unit. A masked unit is reported first, then a fault in the
/// unit's file, and then the unit's state. `unit` is `None` if systemd was not queried.
fn check_systemd_unit_file_and_state(
    name: &str,
    path: &Path,
    unit: Option<&UnitStatus>,
) -> Option<Finding> {
    // The socket unit names no program, so its file is not checked.
    let file_finding = (name != AGENT_SOCKET_UNIT).then(|| check_installed_file(name, path));
    // If systemd was not asked or does not know the unit, the file is all there is to judge.
    let Some(unit) = unit.filter(|unit| unit.load_state != "not-found") else {
        return file_finding;
    };

    if unit.is_masked() {
        return Some(unit_state_to_finding(unit));
    }
    if let Some(finding) = file_finding
        && finding.status == FindingStatus::Warn
    {
        return Some(finding);
    }
    Some(unit_state_to_finding(unit))
}

/// Judges a unit's state. The first branch that applies decides, so the gravest fault is the one
/// reported.
fn unit_state_to_finding(unit: &UnitStatus) -> Finding {
    let name = unit.name;
    let state = format!("{}, {}", unit.unit_file_state, unit.active_state);
    let fault = |suffix: &str, fix: &str| {
        FindingCode::HostSetup.finding(name, format!("{name} is {state}{suffix}")).with_fix(fix)
    };

    // Any state other than active or inactive counts as a failure, such as `failed`, or
    // `activating` between restarts.
    let has_failed = !unit.is_active() && unit.active_state != "inactive";
    if unit.is_masked() {
        let unmask = command!("systemctl unmask", name);
        fault("", &format!("{unmask} && {SETUP_HINT}"))
    } else if has_failed {
        fault(
            "",
            &format!(
                "fix the error that `{}` shows, and run `{SETUP_HINT}`",
                command!("journalctl -e -u", name)
            ),
        )
    } else if !unit.is_active() || !unit.is_enabled() {
        fault("", SETUP_HINT)
    } else if unit.is_outdated && name == AGENT_SOCKET_UNIT {
        fault(", but its file was deleted", SETUP_HINT)
    } else if unit.is_outdated {
        fault(", with a program that was replaced", SETUP_HINT)
    } else if unit.needs_reload {
        fault(", and its file has changed", SETUP_HINT)
    } else {
        Finding::ok(name, state)
    }
}

fn check_engine_reads_cdi(engine: &EngineInfo, paths: &SetupPaths) -> Finding {
    // `support` describes the engine's CDI support in words, and `advice` is present if the user
    // has to do something to get it.
    let (support, advice) = setup::describe_engine_cdi_support(engine);
    if let Some(advice) = advice {
        return Finding::info(DEVICES_CHECK_NAME, support).with_fix(advice);
    }

    let file = paths.cdi_spec_file();
    let spec_dir = file.parent().and_then(|path| path.canonicalize().ok());
    let CdiSupport::EnabledIn(search_dirs) = engine.cdi_support() else {
        return Finding::ok(DEVICES_CHECK_NAME, support);
    };
    let is_spec_dir = |path: &Path| path.canonicalize().ok() == spec_dir;
    // The engine must search the directory of netpipe's file. If that directory does not exist yet,
    // there is nothing to compare.
    if spec_dir.is_none() || search_dirs.iter().any(|path| is_spec_dir(path)) {
        return Finding::ok(DEVICES_CHECK_NAME, support);
    }

    let search_dirs: Vec<_> = search_dirs.iter().map(|path| path.display().to_string()).collect();
    let detail =
        format!("{} reads devices only in {}", engine.name_with_version(), search_dirs.join(", "));
    FindingCode::HostSetup.finding(DEVICES_CHECK_NAME, detail).with_fix(format!(
        "add the directory of {} to `cdi-spec-dirs` in /etc/docker/daemon.json",
        file.display()
    ))
}

/// Checks that netpipe's runtime is configured in Docker and can be run. Returns `None` for Podman,
/// which needs no such runtime.
fn check_netpipe_runtime_in_docker(engine: &EngineInfo) -> Option<Finding> {
    if engine.is_podman() {
        return None;
    }
    let name = "Docker runtime";
    let Some(program) = engine.runtime_path(setup::RUNTIME_NAME) else {
        let detail = "not in Docker's settings: needed only if Docker does not support CDI devices";
        let fix = "netpipe setup --docker-runtime && systemctl reload docker";
        return Some(Finding::info(name, detail).with_fix(fix));
    };

    let path_text = program.display();
    let mut version_command = Command::new(program);
    version_command.arg("--version").stdin(Stdio::null());
    Some(match version_command.output() {
        Ok(output) if output.status.success() => Finding::ok(name, format!("{path_text}")),
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let first_line = stderr.lines().next().unwrap_or("it fails").to_owned();
            FindingCode::HostSetup
                .finding(name, format!("{path_text}: {first_line}"))
                .with_fix("install runc, or name the runtime in NETPIPE_RUNTIME")
        }
        Err(error) => FindingCode::HostSetup
            .finding(name, format!("cannot run {path_text}: {error}"))
            .with_fix("netpipe setup --docker-runtime && systemctl reload docker"),
    })
}

fn check_cdi_file(ctx: &Context, path: &Path) -> Finding {
    let file_finding = check_installed_file("devices", path);

    // Ignore errors: without the store there is nothing to compare the file with, and another check
    // reports the store's failure.
    let is_outdated =
        || cdi_devices::render_spec_if_outdated(ctx, path).is_ok_and(|spec| spec.is_some());
    if file_finding.status != FindingStatus::Ok || !is_outdated() {
        return file_finding;
    }
    let detail = format!("{} does not have the current networks", path.display());
    FindingCode::HostSetup
        .finding(file_finding.check, detail)
        .with_fix("run `netpipe check --host --repair`; a running agent keeps it current")
}
