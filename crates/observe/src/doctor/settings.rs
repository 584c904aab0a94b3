//! The checks of `netpipe doctor` that show each setting with its source, and find files whose
//! permissions are too open.

use clap::{Args as _, Command};
use serde_json::Value;

use crate::finding::{Finding, FindingCode};
use netpipe_context::settings_file::SettingsFile;
use netpipe_context::{Context, EMBEDDED_STORE_KEYWORD, HostGlobalOptions};
use netpipe_host::setup::{SetupPaths, permission_check, runc_wrapper};

pub fn setting_and_permission_findings(
    ctx: &Context,
    options: &HostGlobalOptions,
    file: &SettingsFile,
    paths: &SetupPaths,
) -> Vec<Finding> {
    let mut findings = vec![settings_file_finding(file)];

    let entries =
        options.with_defaults_from(&file.options).list_option_names_and_values().into_iter();
    // Both lists have the same keys in the same order. `entries` includes the values from the file,
    // and `options` has only those from the command line and the environment.
    for ((key, value), (_, explicit_value)) in entries.zip(options.list_option_names_and_values()) {
        let source = match (&value, explicit_value) {
            (_, Some(_)) => describe_option_source_flag_or_env(key),
            (Some(_), None) => file.option_sources.get(key).cloned().unwrap_or_default(),
            (None, None) => "default".into(),
        };
        let Some(value) =
            value.as_ref().map(format_setting_value).or_else(|| default_of_global_option(ctx, key))
        else {
            continue;
        };
        let detail = format!("{value} ({source})");
        findings.push(Finding::info(format!("setting {key}"), detail));
    }

    let program = runc_wrapper::current_exe_path().unwrap_or_default();
    for exposure in permission_check::find_readable_keys_and_writable_paths(file, paths, &program) {
        let finding = FindingCode::HostSetup.finding("permissions", exposure.problem);
        findings.push(finding.with_fix(exposure.fix));
    }
    findings
}

fn settings_file_finding(file: &SettingsFile) -> Finding {
    let name = "settings";
    let path = file.path.display();

    if file.text.is_some() {
        Finding::ok(name, path.to_string())
    } else if file.path.exists() {
        Finding::info(name, format!("{path} belongs to another state directory"))
    } else {
        Finding::info(name, format!("{path} does not exist"))
            .with_fix("netpipe setup")
            .with_shown_even_if_ok()
    }
}

fn format_setting_value(value: &Value) -> String {
    match value {
        Value::Array(items) => items.iter().map(format_setting_value).collect::<Vec<_>>().join(","),
        Value::String(text) => text.escape_debug().to_string(),
        other => other.to_string(),
    }
}

/// Returns the value that an unset option has in effect, or `None` if the option has none worth
/// showing.
fn default_of_global_option(ctx: &Context, key: &str) -> Option<String> {
    match key {
        "state-dir" => Some(ctx.state_dir.display().to_string()),
        "host-name" => Some(ctx.host.clone()),
        "kv" if ctx.records.is_shared() => Some("this host's member".into()),
        "kv" => Some(EMBEDDED_STORE_KEYWORD.into()),
        _ => None,
    }
}

/// Returns the source of an explicitly set option: "variable NAME" or "option --NAME".
fn describe_option_source_flag_or_env(key: &str) -> String {
    let option = format!("--{key}");
    let is_typed =
        std::env::args_os().any(|arg| arg.to_string_lossy().split('=').next() == Some(&option));
    let command = HostGlobalOptions::augment_args(Command::new("netpipe"));
    let variable = command
        .get_arguments()
        .find(|arg| arg.get_long() == Some(key))
        .and_then(|arg| arg.get_env());

    match variable {
        Some(variable) if !is_typed => format!("variable {}", variable.display()),
        _ => format!("option {option}"),
    }
}
