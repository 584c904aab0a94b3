//! Shows each setting with its source, and files that others should not reach.

use clap::{Args as _, Command};
use serde_json::Value;

use crate::finding::{Code, Finding};
use netpipe_context::settings_file::SettingsFile;
use netpipe_context::{Context, EMBEDDED, HostOptions};
use netpipe_host::setup::{Places, exposure, runtime};

pub fn examine(
    ctx: &Context,
    given: &HostOptions,
    file: &SettingsFile,
    places: &Places,
) -> Vec<Finding> {
    let (name, path) = ("settings", file.path.display());
    let mut all = vec![match (&file.text, file.path.exists()) {
        (Some(_), _) => Finding::ok(name, path.to_string()),
        (None, true) => {
            let detail = format!("{path} is for another state directory");
            Finding::info(name, detail)
        }
        (None, false) => Finding::info(name, format!("there is no {path}"))
            .fix("netpipe setup")
            .essential(),
    }];
    let entries = given.over(&file.options).entries().into_iter();
    for ((key, value), (_, own)) in entries.zip(given.entries()) {
        let source = match (&value, own) {
            (_, Some(_)) => option_or_variable(key),
            (Some(_), None) => file.places.get(key).cloned().unwrap_or_default(),
            (None, None) => "default".into(),
        };
        let Some(value) = value.as_ref().map(words).or_else(|| default(ctx, key)) else {
            continue;
        };
        let detail = format!("{value} ({source})");
        all.push(Finding::info(format!("setting {key}"), detail));
    }
    let program = runtime::program().unwrap_or_default();
    let exposed = exposure::of_host(file, places, &program).into_iter();
    all.extend(exposed.map(|it| Code::HostSetup.about("permissions", it.what).fix(it.fix)));
    all
}

fn words(value: &Value) -> String {
    match value {
        Value::Array(all) => all.iter().map(words).collect::<Vec<_>>().join(","),
        Value::String(text) => text.escape_debug().to_string(),
        other => other.to_string(),
    }
}

fn default(ctx: &Context, key: &str) -> Option<String> {
    match key {
        "state-dir" => Some(ctx.state_dir.display().to_string()),
        "host-name" => Some(ctx.host.clone()),
        "kv" if ctx.records.is_shared() => Some("this host's member".into()),
        "kv" => Some(EMBEDDED.into()),
        _ => None,
    }
}

fn option_or_variable(key: &str) -> String {
    let option = format!("--{key}");
    let mut typed = std::env::args_os();
    let is_typed = typed.any(|word| word.to_string_lossy().split('=').next() == Some(&option));
    let command = HostOptions::augment_args(Command::new("netpipe"));
    let mut all = command.get_arguments();
    let variable = all
        .find(|arg| arg.get_long() == Some(key))
        .and_then(|arg| arg.get_env());
    match variable.filter(|_| !is_typed) {
        Some(variable) => format!("variable {}", variable.display()),
        None => format!("option {option}"),
    }
}
