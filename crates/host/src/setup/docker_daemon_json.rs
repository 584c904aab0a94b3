//! Adds netpipe's runtime to Docker's `daemon.json`, and removes it again.
//!
//! The runtime is `netpipe-runc`; see `runc_wrapper`. The file belongs to the administrator, so all
//! other settings are kept, and its text is left as it is unless the entry really changes.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

use super::runc_wrapper::HOOK_OPTION_PREFIX;
use netpipe_base::{Error, Result, ResultExt as _};

pub const RUNTIME_NAME: &str = "netpipe";

const RUNTIMES_KEY: &str = "runtimes";

const DEFAULT_RUNTIME_KEY: &str = "default-runtime";

/// netpipe's runtime entry in daemon.json: the path of `netpipe-runc`, and the options for its
/// hook.
pub struct DockerRuntimeEntry {
    path: PathBuf,
    arguments: Vec<String>,
}

impl DockerRuntimeEntry {
    /// Creates the entry for the `netpipe-runc` beside `program`. Each hook option gets a prefix,
    /// by which the wrapper tells it from runc's arguments.
    pub fn new(program: &Path, options: &[String]) -> Self {
        let arguments = options.iter().map(|option| format!("{HOOK_OPTION_PREFIX}{option}"));
        Self { path: program.with_file_name("netpipe-runc"), arguments: arguments.collect() }
    }

    pub fn runtime_entry_beside_program(program: &Path) -> Self {
        Self::new(program, &[])
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the text of daemon.json with this runtime added or updated. If the file already has
    /// exactly this entry, the text is returned unchanged.
    pub(super) fn render_daemon_json(&self, text: Option<String>) -> Result<String> {
        let text = text.unwrap_or_default();
        let mut settings = parse(&text)?;
        let runtimes = settings.entry(RUNTIMES_KEY).or_insert_with(|| json!({}));
        let Some(runtimes) = runtimes.as_object_mut() else {
            return Err(Error::failed("`runtimes` in Docker's settings is not a JSON object"));
        };

        let mut entry = json!({ "path": self.path });
        if !self.arguments.is_empty() {
            entry["runtimeArgs"] = json!(self.arguments);
        }
        if runtimes.get(RUNTIME_NAME) == Some(&entry) {
            return Ok(text);
        }

        runtimes.insert(RUNTIME_NAME.to_owned(), entry);
        Ok(format!("{:#}\n", Value::Object(settings)))
    }
}

pub(super) fn has_netpipe_runtime(text: &str) -> bool {
    parse(text).is_ok_and(|settings| {
        settings.get(RUNTIMES_KEY).is_some_and(|runtimes| runtimes[RUNTIME_NAME].is_object())
    })
}

pub(super) fn render_without_runtime(text: &str) -> Result<String> {
    // Do not parse a file that does not mention netpipe: it need not be valid JSON.
    if !text.contains(RUNTIME_NAME) {
        return Ok(text.to_owned());
    }

    let mut settings = parse(text)?;
    let runtimes = settings.get_mut(RUNTIMES_KEY).and_then(Value::as_object_mut);
    let Some(runtimes) = runtimes.filter(|runtimes| runtimes.contains_key(RUNTIME_NAME)) else {
        return Ok(text.to_owned());
    };

    runtimes.remove(RUNTIME_NAME);
    if runtimes.is_empty() {
        settings.remove(RUNTIMES_KEY);
    }

    // Unset the default runtime if it is netpipe's, because Docker refuses to start with an unknown
    // default runtime.
    if settings.get(DEFAULT_RUNTIME_KEY).is_some_and(|name| name == RUNTIME_NAME) {
        settings.remove(DEFAULT_RUNTIME_KEY);
    }
    Ok(format!("{:#}\n", Value::Object(settings)))
}

fn parse(text: &str) -> Result<Map<String, Value>> {
    let text = if text.trim().is_empty() { "{}" } else { text };
    let settings: Value =
        serde_json::from_str(text).or_fail_with(|| "Docker's settings are not JSON".into())?;
    match settings {
        Value::Object(settings) => Ok(settings),
        _ => Err(Error::failed("Docker's settings are not a JSON object")),
    }
}
