//! Asks Compose which services and hooks a sidecar's project has. No label lists them, and only
//! Compose knows how its files merge.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::Deserialize;

use netpipe_base::{Result, ResultExt as _, private_open_options};
use netpipe_spec::ComposeName;
use netpipe_sys::host_mount_namespace::path_into_own_container_root;
use netpipe_sys::signal::Interrupt;

/// Compose's answer, on a tmpfs of the sidecar, so that Compose is asked once for each start.
const ANSWER_FILE: &str = "/run/sidecar/config.json";

const COMPOSE_PROGRAMS: [(&str, &[&str]); 2] = [("docker", &["compose"]), ("docker-compose", &[])];

/// Compose runs as root here, on files that another user may have written since `up`. A remote
/// `include` would make it run Git with root's keys, or unpack a download (pkg/remote).
const NO_DOWNLOADS: [(&str, &str); 2] =
    [("COMPOSE_EXPERIMENTAL_GIT_REMOTE", "false"), ("COMPOSE_EXPERIMENTAL_OCI_REMOTE", "false")];

const COMPOSE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A project's merged files. Variables are not expanded, because their values were in the
/// environment of the user's command.
#[derive(Debug, Deserialize)]
pub struct ComposeConfig {
    services: BTreeMap<String, ServiceConfig>,
}

#[derive(Debug, Deserialize)]
struct ServiceConfig {
    /// Compose 2 prints an empty list as `null`.
    post_start: Option<Vec<DeclaredHook>>,
}

/// A `post_start` hook as the files have it.
#[derive(Debug, Deserialize)]
pub struct DeclaredHook {
    command: DeclaredCommand,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum DeclaredCommand {
    Line(String),
    Words(Vec<String>),
}

impl ComposeConfig {
    /// Returns `None` if this host lacks Compose or one of the files, as when Compose has read its
    /// standard input, or has run in a container or on another machine.
    pub fn load(
        project: &ComposeName,
        directory: Option<&str>,
        files: &[String],
        interrupt: &Interrupt,
    ) -> Result<Option<Self>> {
        if !Self::are_files_on_host(files) {
            return Ok(None);
        }

        let path = path_into_own_container_root(Path::new(ANSWER_FILE));
        let Ok(lock) = private_open_options().create(true).open(&path) else {
            return Ok(None);
        };
        lock.lock().or_file_error("lock", &path)?;

        if lock.metadata().or_file_error("read", &path)?.len() == 0 {
            // `.env` may require the user's variables, and some versions of Compose export all of it.
            let mut args = vec!["--env-file=/dev/null", "--project-name", project.as_str()];
            if let Some(directory) = directory {
                args.extend(["--project-directory", directory]);
            }
            args.extend(files.iter().flat_map(|file| ["--file", file.as_str()]));
            args.extend(["config", "--no-interpolate", "--format", "json"]);
            run_compose_with_output_to_file(&args, &path, interrupt)?;
        }
        let answer = fs::read(&path).or_file_error("read", &path)?;
        Ok(serde_json::from_slice(&answer).ok())
    }

    pub fn are_files_on_host(files: &[String]) -> bool {
        let is_on_host = |file: &String| file.starts_with('/') && Path::new(file).is_file();
        !files.is_empty() && files.iter().all(is_on_host)
    }

    /// Lists all services, also those of inactive profiles.
    pub fn list_services(&self) -> impl Iterator<Item = &String> {
        self.services.keys()
    }

    pub fn find_hooks(&self, service: &ComposeName) -> Option<&[DeclaredHook]> {
        let hooks = &self.services.get(service.as_str())?.post_start;
        Some(hooks.as_deref().unwrap_or_default())
    }
}

/// Writes Compose's output to `path`, or `null` if Compose is missing, fails or hangs.
fn run_compose_with_output_to_file(
    args: &[&str],
    path: &Path,
    interrupt: &Interrupt,
) -> Result<()> {
    let timer = interrupt.new_interruptible_retry_timer(COMPOSE_TIMEOUT, POLL_INTERVAL);
    for (program, subcommand) in COMPOSE_PROGRAMS {
        let mut command = Command::new(program);
        command.args(subcommand).args(args).envs(NO_DOWNLOADS);
        command.stdin(Stdio::null()).stderr(Stdio::null());
        command.stdout(File::create(path).or_file_error("write", path)?);
        let Ok(mut child) = command.spawn() else {
            continue;
        };

        while matches!(child.try_wait(), Ok(None)) && timer.sleep_before_retry().unwrap_or(false) {}
        let _ = child.kill();
        if child.wait().is_ok_and(|status| status.success()) {
            return Ok(());
        }
        interrupt.fail_if_interrupted()?;
    }
    fs::write(path, "null").or_file_error("write", path)
}

impl DeclaredHook {
    pub fn to_line(&self) -> String {
        match &self.command {
            DeclaredCommand::Line(line) => line.clone(),
            DeclaredCommand::Words(words) => words.join(" "),
        }
    }

    /// Returns no words if a quote is not closed.
    pub fn to_words(&self) -> Vec<String> {
        match &self.command {
            DeclaredCommand::Line(line) => shlex::split(line).unwrap_or_default(),
            DeclaredCommand::Words(words) => words.clone(),
        }
    }

    /// Returns whether `command`, as the engine's events spell it, can be this hook. The events
    /// have no quotes, and anything may follow the first variable.
    pub fn matches_command(&self, command: &str) -> bool {
        let strip_quoting = |text: &str| text.replace([' ', '\t', '\n', '\'', '"', '\\'], "");
        let declared = strip_quoting(&self.to_line());
        match declared.split_once('$') {
            Some((prefix, _)) => strip_quoting(command).starts_with(prefix),
            None => strip_quoting(command) == declared,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::DeclaredHook;

    #[test]
    fn a_declared_hook_matches_its_command_up_to_a_variable() {
        let command = "netpipe attach web net:a --in 80 from any";
        for (declared, is_match) in [
            (json!("netpipe  attach web net:a --in '80 from any'"), true),
            (json!(["netpipe", "attach web net:a --in", "80 from any"]), true),
            (json!("netpipe attach web net:${TENANT} --in x"), true),
            (json!("netpipe attach db net:${TENANT}"), false),
            (json!("netpipe attach web net:a"), false),
        ] {
            let hook: DeclaredHook =
                serde_json::from_value(json!({ "command": declared })).unwrap();
            assert_eq!(hook.matches_command(command), is_match, "{hook:?}");
        }
    }
}
