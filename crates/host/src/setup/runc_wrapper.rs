//! The program `netpipe-runc`, which gives a container its links on Docker versions without CDI
//! devices.
//!
//! netpipe connects a container from an OCI hook, which runs before the container's program starts.
//! An older Docker cannot be told to run a hook, but it can be told to use another runtime:
//! `docker run --runtime netpipe` calls this wrapper in place of runc. The wrapper adds
//! `netpipe hook` to the `config.json` in the container's bundle directory, and then executes the
//! real runc.
//!
//! The wrapper may be Docker's default runtime, and then sees every container. One that has none of
//! netpipe's labels has not asked for anything, so a failure of netpipe must not keep it from
//! starting.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_containers::starting;
use netpipe_sys::{process, syslog};

/// The runtime that the wrapper executes, unless `NETPIPE_RUNTIME` names another.
const DEFAULT_RUNTIME: &str = "runc";

/// How long the engine waits for the hook, in seconds.
pub const HOOK_TIMEOUT_SECS: u32 = 60;

/// The prefix of runtime arguments that are passed to the hook.
pub const HOOK_OPTION_PREFIX: &str = "--netpipe-hook=";

/// The environment variable that tells the hook not to fail. It is set, to the container's ID, if
/// the container has none of netpipe's labels and so has not asked for netpipe. Docker's plugins
/// get the variable too, because they use the same runtime.
pub const HOOK_IGNORE_ERRORS_ENV_VAR: &str = "NETPIPE_HOOK_UNASKED";

/// Adds the hook if a container is being created, then executes runc. Returns only on failure.
pub fn add_hook_and_exec_runc(arguments: &[OsString]) -> Error {
    let WrapperArguments { hook_options, runc_arguments } = WrapperArguments::parse(arguments);
    if let Err(error) = add_hook_if_creating(&runc_arguments, &hook_options) {
        return error;
    }

    let runtime = std::env::var_os("NETPIPE_RUNTIME").unwrap_or_else(|| DEFAULT_RUNTIME.into());
    let name = runtime.to_string_lossy().into_owned();
    let error = process::exec_program(&runtime, &runc_arguments);
    Error::failed(format!("cannot run `{name}`"))
        .with_cause(error)
        .with_hint("install runc, or name the runtime in NETPIPE_RUNTIME")
}

#[derive(Default)]
struct WrapperArguments {
    hook_options: Vec<String>,
    runc_arguments: Vec<OsString>,
}

impl WrapperArguments {
    fn parse(arguments: &[OsString]) -> Self {
        let mut parsed = Self::default();
        for argument in arguments {
            let hook_option =
                argument.to_str().and_then(|text| text.strip_prefix(HOOK_OPTION_PREFIX));
            match hook_option {
                Some(option) => parsed.hook_options.push(option.to_owned()),
                None => parsed.runc_arguments.push(argument.clone()),
            }
        }
        parsed
    }
}

/// Adds the hook if the runc command creates a container. A failure is an error only if the container
/// has netpipe's labels, and is otherwise logged.
fn add_hook_if_creating(runc_arguments: &[OsString], hook_options: &[String]) -> Result<()> {
    // runc takes the container's ID as its last argument.
    let (Some(bundle), Some(id)) = (parse_bundle_dir(runc_arguments), runc_arguments.last()) else {
        return Ok(());
    };
    let id = id.to_string_lossy();
    let has_labels = starting::has_netpipe_labels(&bundle, &id);

    let unlabelled_id = if has_labels { None } else { Some(&*id) };
    let result = add_hook_to_bundle(&bundle.join("config.json"), hook_options, unlabelled_id);
    if has_labels {
        return result;
    }
    if let Err(error) = result {
        syslog::send_warning(&error.to_string());
    }
    Ok(())
}

/// Returns the bundle directory if the runc command line creates a container.
fn parse_bundle_dir(arguments: &[OsString]) -> Option<PathBuf> {
    let is_create_command = |argument: &OsString| argument == "create" || argument == "run";
    let command_index = arguments.iter().position(is_create_command)?;

    let mut remaining = arguments[command_index + 1..].iter();
    while let Some(argument) = remaining.next() {
        if argument == "--bundle" || argument == "-b" {
            return remaining.next().map(PathBuf::from);
        }
        let inline_path = argument.to_str().and_then(|argument| argument.strip_prefix("--bundle="));
        if let Some(path) = inline_path {
            return Some(path.into());
        }
    }
    // Without `--bundle`, runc uses the current directory.
    Some(PathBuf::from("."))
}

/// Appends netpipe's hook to the bundle's `config` file. `unlabelled_id` is the container's ID if
/// the container has none of netpipe's labels.
fn add_hook_to_bundle(
    config: &Path,
    options: &[String],
    unlabelled_id: Option<&str>,
) -> Result<()> {
    let error_message = || format!("cannot add a hook to `{}`", config.display());
    let text = fs::read(config).or_fail_with(error_message)?;
    let mut bundle: Map<String, Value> =
        serde_json::from_slice(&text).or_fail_with(error_message)?;

    let hook = build_hook_json(&current_exe_path()?, options, unlabelled_id);
    // `hooks` may be missing, or may be something other than an object, such as `null`.
    let stages = bundle.entry("hooks").or_insert_with(|| json!({}));
    if !stages.is_object() {
        *stages = json!({});
    }
    match &mut stages["createRuntime"] {
        Value::Array(hooks) => hooks.push(hook),
        hooks => *hooks = json!([hook]),
    }

    let mode = FileMode::Exact(fs::metadata(config).or_fail_with(error_message)?.mode());
    let text = serde_json::to_vec(&bundle).or_fail_with(error_message)?;
    file::write_atomically(config, &text, mode, Durability::Unsynced)
}

pub fn current_exe_path() -> Result<PathBuf> {
    std::env::current_exe().or_fail_with(|| "cannot find this program".into())
}

/// Builds an OCI hook entry that inherits this process's `PATH` and `NETPIPE_*` variables.
fn build_hook_json(program: &Path, options: &[String], unlabelled_id: Option<&str>) -> Value {
    let is_netpipe_variable = |name: &OsStr| name.to_string_lossy().starts_with("NETPIPE_");
    let variables = std::env::vars_os()
        .filter(|(name, _)| is_netpipe_variable(name) || name == "PATH")
        .map(|(name, value)| format!("{}={}", name.to_string_lossy(), value.to_string_lossy()))
        .chain(unlabelled_id.map(|id| format!("{HOOK_IGNORE_ERRORS_ENV_VAR}={id}")));
    let arguments = ["netpipe", "hook"].into_iter().chain(options.iter().map(String::as_str));

    json!({
        "path": program,
        "args": arguments.collect::<Vec<_>>(),
        "env": variables.collect::<Vec<_>>(),
        "timeout": HOOK_TIMEOUT_SECS,
    })
}

#[cfg(test)]
mod tests {
    use super::parse_bundle_dir;

    #[test]
    fn the_bundle_is_where_runc_looks_for_it() {
        for (line, expected) in [
            ("--root /r create --bundle /b --pid-file /p web", Some("/b")),
            ("--root /r run -b /b web", Some("/b")),
            ("create --bundle=/b web", Some("/b")),
            ("create web", Some(".")),
            ("--root /r delete web", None),
            ("features", None),
        ] {
            let arguments: Vec<_> = line.split(' ').map(Into::into).collect();
            assert_eq!(
                parse_bundle_dir(&arguments).as_deref(),
                expected.map(AsRef::as_ref),
                "{line}"
            );
        }
    }
}
