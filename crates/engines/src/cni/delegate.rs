//! Another plugin that gives the addresses of netpipe's links.

use std::env;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use serde::Deserialize;

use super::call::Refused;
use super::config::Config;
use super::result::Answer;
use netpipe_base::{Context as _, Result};
use netpipe_spec::shown;

/// The plugins that are known not to look at the container's interface.
const OF_TABLES: [&str; 3] = ["host-local", "static", "whereabouts"];

pub(crate) struct Delegate<'a> {
    kind: &'a str,
    config: &'a [u8],
}

#[derive(Deserialize)]
struct Refusal {
    code: u32,
    #[serde(default)]
    msg: String,
    #[serde(default)]
    details: String,
}

impl<'a> Delegate<'a> {
    /// The plugin that a configuration names, unless that is netpipe.
    pub fn of(config: &'a Config) -> Option<Self> {
        let kind = config.ipam_kind().filter(|_| !config.is_own_ipam())?;
        let config = &config.text;
        Some(Self { kind, config })
    }

    /// Whether the interface has to be there while the plugin runs, as for `dhcp`. The others are asked
    /// first, so that link and addresses take one transaction.
    pub fn needs_link(&self) -> bool {
        !OF_TABLES.contains(&self.kind)
    }

    /// Whether its gateway is a router that is there already.
    pub fn is_dhcp(&self) -> bool {
        self.kind == "dhcp"
    }

    pub fn add(&self) -> Result<Answer, Refused> {
        let kind = shown(self.kind);
        match serde_json::from_slice::<Answer>(&self.call("ADD")?) {
            Ok(answer) if !answer.ips.is_empty() => Ok(answer),
            Ok(_) => Err(Refused::of_other(100, &format!("`{kind}` gave no address"))),
            Err(_) => Err(Refused::of_other(6, &format!("`{kind}` gave no result"))),
        }
    }

    /// Calls it with the environment of this call.
    pub fn call(&self, command: &str) -> Result<Vec<u8>, Refused> {
        let kind = shown(self.kind);
        let name = Path::new(self.kind).file_name().unwrap_or_default();
        let path = env::var_os("CNI_PATH").unwrap_or_default();
        let mut found = env::split_paths(&path).map(|directory| directory.join(name));
        let missing =
            || Refused::of_other(100, &format!("there is no plugin `{kind}` in CNI_PATH"));
        let program = found.find(|path| path.is_file()).ok_or_else(missing)?;
        let done = self.run(&program, command)?;
        if done.status.success() {
            return Ok(done.stdout);
        }
        Err(match serde_json::from_slice(&done.stdout) {
            Ok(Refusal { code, msg, details }) if details.is_empty() => {
                Refused::of_other(code, &format!("{kind}: {msg}"))
            }
            Ok(Refusal { code, msg, details }) => {
                Refused::of_other(code, &format!("{kind}: {msg}: {details}"))
            }
            Err(_) => Refused::of_other(100, &format!("{kind}: it failed")),
        })
    }

    fn run(&self, program: &Path, command: &str) -> Result<std::process::Output> {
        let mut child = Command::new(program)
            .env("CNI_COMMAND", command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .or_cannot("run", program)?;
        // It may end without reading.
        let _ = child
            .stdin
            .take()
            .map(|mut input| input.write_all(self.config));
        child.wait_with_output().or_cannot("run", program)
    }
}
