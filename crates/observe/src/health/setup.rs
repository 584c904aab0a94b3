//! Checks the files of `netpipe setup`. Containers attached by hand need none of them, so only a
//! broken file is a fault, not a missing one.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::finding::{Finding, FindingCode, FindingStatus};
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

/// `answers` is false if the engine did not respond, which saves a second timeout.
pub fn check_installed_hooks_and_units(
    ctx: &Context,
    paths: &SetupPaths,
    answers: bool,
) -> Vec<Finding> {
    let mut all = vec![
        check_cdi_file_is_current(
            ctx,
            &paths.cdi_spec_file(),
            check_file_and_its_program_exist("devices", &paths.cdi_spec_file()),
        ),
        check_file_and_its_program_exist("Podman hook", &paths.oci_hook_file()),
    ];
    let has_member = SettingsFile::load_from_root(&paths.root).is_ok_and(|it| it.member.is_some());
    all.extend(check_systemd_units(paths, has_member));
    if !answers {
        return all;
    }
    let engine = ctx.connect_engine();
    match engine.and_then(|mut engine| engine.query_info(&ctx.interrupt)) {
        Ok(engine) if engine.is_snap() => {
            let detail = "Docker's snap cannot run netpipe, so `--device netpipe/net=…` and the label `netpipe.attach` do not work";
            all.push(
                FindingCode::HostSetup.finding(DEVICES_CHECK_NAME, detail).with_fix(
                    "use `--network NAME` or `netpipe attach`, or install Docker's own packages",
                ),
            );
        }
        Ok(engine) => {
            all.push(check_engine_reads_cdi(&engine, paths));
            all.extend(check_netpipe_runtime_in_docker(&engine));
        }
        Err(error) => {
            all.push(FindingCode::HostSetup.finding_from_error(DEVICES_CHECK_NAME, &error));
        }
    }
    all
}

/// Checks that the file and the program that it names exist.
fn check_file_and_its_program_exist(name: &str, path: &Path) -> Finding {
    let shown = path.display();
    match setup::read_program_path_from_hook_or_unit(path) {
        Ok(None) => Finding::info(name, format!("there is no {shown}")).with_fix(SETUP_HINT),
        Ok(Some(_)) if !files::is_writable_only_by_owner(path) => FindingCode::HostSetup
            .finding(name, format!("other users can write {shown}"))
            .with_fix(SETUP_HINT),
        Ok(Some(_)) if file_has_legacy_cli_flags(path) => {
            let detail = format!("{shown} has options of its own, which override the settings");
            FindingCode::HostSetup
                .finding(name, detail)
                .with_fix(SETUP_HINT)
        }
        Ok(Some(program)) if program.exists() => Finding::ok(name, format!("{shown}")),
        Ok(Some(program)) => {
            let program = program.display();
            let detail = format!("{shown} names {program}, which is not there");
            FindingCode::HostSetup
                .finding(name, detail)
                .with_fix(SETUP_HINT)
        }
        Err(error) => FindingCode::HostSetup
            .finding_from_error(name, &error)
            .with_fix(SETUP_HINT),
    }
}

/// Whether a file is of a release that knew no settings.
fn file_has_legacy_cli_flags(path: &Path) -> bool {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    ["--kv", "--host-name", "--ovs-db"]
        .iter()
        .any(|it| text.contains(it))
}

/// The units' files, and where systemd runs, its word on them.
fn check_systemd_units(paths: &SetupPaths, has_member: bool) -> Vec<Finding> {
    let asks = paths.is_host && systemd::is_init_system();
    let check = |name: &'static str| {
        let path = paths.effective_unit_file(name);
        let unit = match asks.then(|| UnitStatus::query(name)).transpose() {
            Ok(unit) => unit,
            Err(error) => return Some(FindingCode::HostSetup.finding_from_error(name, &error)),
        };
        let is_used = |unit: &UnitStatus| unit.is_enabled() || unit.active != "inactive";
        if name == MEMBER_UNIT && !has_member && !unit.as_ref().is_some_and(is_used) {
            return None;
        }
        let of_file =
            (name != AGENT_SOCKET_UNIT).then(|| check_file_and_its_program_exist(name, &path));
        match unit.filter(|unit| unit.load != "not-found") {
            Some(unit) if unit.is_masked() => Some(unit_state_to_finding(&unit)),
            Some(unit) => of_file
                .filter(|it| it.status == FindingStatus::Warn)
                .or(Some(unit_state_to_finding(&unit))),
            None => of_file,
        }
    };
    [
        MEMBER_UNIT,
        BOOT_UNIT,
        AGENT_SOCKET_UNIT,
        AGENT_UNIT,
        DRAIN_UNIT,
    ]
    .into_iter()
    .filter_map(check)
    .collect()
}

fn unit_state_to_finding(unit: &UnitStatus) -> Finding {
    let name = unit.name;
    let state = format!("{}, {}", unit.file, unit.active);
    let (more, fix) = match unit {
        _ if unit.is_masked() => ("", format!("systemctl unmask {name} && {SETUP_HINT}")),
        _ if !unit.is_active() && unit.active != "inactive" => (
            "",
            format!("fix the error that `journalctl -e -u {name}` says, and run `{SETUP_HINT}`"),
        ),
        _ if !unit.is_active() || !unit.is_enabled() => ("", SETUP_HINT.into()),
        _ if unit.is_outdated && name == AGENT_SOCKET_UNIT => {
            (", but its file was deleted", SETUP_HINT.into())
        }
        _ if unit.is_outdated => (", with a program that was replaced", SETUP_HINT.into()),
        _ if unit.needs_reload => (", and its file has changed", SETUP_HINT.into()),
        _ => return Finding::ok(name, state),
    };
    FindingCode::HostSetup
        .finding(name, format!("{name} is {state}{more}"))
        .with_fix(fix)
}

/// Checks that the engine reads netpipe's CDI file.
fn check_engine_reads_cdi(engine: &EngineInfo, paths: &SetupPaths) -> Finding {
    let (offer, more) = setup::describe_engine_cdi_support(engine);
    if let Some(more) = more {
        return Finding::info(DEVICES_CHECK_NAME, offer).with_fix(more);
    }
    let file = paths.cdi_spec_file();
    let own = file.parent().and_then(|path| path.canonicalize().ok());
    let CdiSupport::In(read) = engine.cdi_support() else {
        return Finding::ok(DEVICES_CHECK_NAME, offer);
    };
    let is_read = |path: &Path| path.canonicalize().ok() == own;
    if own.is_none() || read.iter().any(|path| is_read(path)) {
        return Finding::ok(DEVICES_CHECK_NAME, offer);
    }
    let read: Vec<_> = read.iter().map(|path| path.display().to_string()).collect();
    let detail = format!(
        "{} reads devices only in {}",
        engine.name_with_version(),
        read.join(", ")
    );
    FindingCode::HostSetup
        .finding(DEVICES_CHECK_NAME, detail)
        .with_fix(format!(
            "add the directory of {} to `cdi-spec-dirs` in /etc/docker/daemon.json",
            file.display()
        ))
}

/// Checks that netpipe's runtime is configured in Docker and can be run. Podman needs none.
fn check_netpipe_runtime_in_docker(engine: &EngineInfo) -> Option<Finding> {
    if engine.is_podman() {
        return None;
    }
    let name = "Docker runtime";
    let Some(program) = engine.runtime_path(setup::RUNTIME_NAME) else {
        let detail = "not in Docker's settings: needed only where Docker takes no devices";
        let fix = "netpipe setup --docker-runtime && systemctl reload docker";
        return Some(Finding::info(name, detail).with_fix(fix));
    };
    let shown = program.display();
    let mut version = Command::new(program);
    version.arg("--version").stdin(Stdio::null());
    Some(match version.output() {
        Ok(ended) if ended.status.success() => Finding::ok(name, format!("{shown}")),
        Ok(ended) => {
            let said = String::from_utf8_lossy(&ended.stderr);
            let said = said.lines().next().unwrap_or("it fails").to_owned();
            FindingCode::HostSetup
                .finding(name, format!("{shown}: {said}"))
                .with_fix("install runc, or name the runtime in NETPIPE_RUNTIME")
        }
        Err(error) => FindingCode::HostSetup
            .finding(name, format!("cannot run {shown}: {error}"))
            .with_fix("netpipe setup --docker-runtime && systemctl reload docker"),
    })
}

/// The check of the file at `path`, changed to a warning if it is ok but out of date.
fn check_cdi_file_is_current(ctx: &Context, path: &Path, check: Finding) -> Finding {
    // Without the store there is nothing to compare with, and another check says so.
    let is_outdated =
        || cdi_devices::render_spec_if_outdated(ctx, path).is_ok_and(|wanted| wanted.is_some());
    if check.status != FindingStatus::Ok || !is_outdated() {
        return check;
    }
    let detail = format!("{} does not have the current networks", path.display());
    FindingCode::HostSetup
        .finding(check.check, detail)
        .with_fix("run `netpipe check --host --repair`; a running agent keeps it current")
}
