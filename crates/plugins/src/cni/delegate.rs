//! Another plugin that gives the addresses of netpipe's links.

use std::env;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use serde::Deserialize;

use super::call::CniError;
use super::config::CniConfig;
use super::result::CniResult;
use netpipe_base::{Result, ResultExt as _};
use netpipe_spec::escape_and_truncate;

/// The plugins that are known not to look at the container's interface.
const IPAM_PLUGINS_NEEDING_NO_LINK: [&str; 3] = ["host-local", "static", "whereabouts"];

pub(crate) struct IpamDelegate<'a> {
    kind: &'a str,
    config: &'a [u8],
}

#[derive(Deserialize)]
struct PluginErrorResponse {
    code: u32,
    #[serde(default)]
    msg: String,
    #[serde(default)]
    details: String,
}

impl<'a> IpamDelegate<'a> {
    /// The plugin that a configuration names, unless that is netpipe.
    pub fn from_config(config: &'a CniConfig) -> Option<Self> {
        let kind = config
            .ipam_type()
            .filter(|_| !config.uses_same_plugin_for_ipam())?;
        let config = &config.text;
        Some(Self { kind, config })
    }

    /// Whether the interface has to be there while the plugin runs, as for `dhcp`. The others are asked
    /// first, so that link and addresses take one transaction.
    pub fn needs_existing_link(&self) -> bool {
        !IPAM_PLUGINS_NEEDING_NO_LINK.contains(&self.kind)
    }

    /// Whether its gateway is a router that is there already.
    pub fn is_dhcp(&self) -> bool {
        self.kind == "dhcp"
    }

    pub fn call_add(&self) -> Result<CniResult, CniError> {
        let kind = escape_and_truncate(self.kind);
        match serde_json::from_slice::<CniResult>(&self.call("ADD")?) {
            Ok(answer) if !answer.ips.is_empty() => Ok(answer),
            Ok(_) => Err(CniError::from_other_plugin(
                100,
                &format!("`{kind}` gave no address"),
            )),
            Err(_) => Err(CniError::from_other_plugin(
                6,
                &format!("`{kind}` gave no result"),
            )),
        }
    }

    /// Calls it with the environment of this call.
    pub fn call(&self, command: &str) -> Result<Vec<u8>, CniError> {
        let kind = escape_and_truncate(self.kind);
        let name = Path::new(self.kind).file_name().unwrap_or_default();
        let path = env::var_os("CNI_PATH").unwrap_or_default();
        let mut found = env::split_paths(&path).map(|directory| directory.join(name));
        let missing = || {
            CniError::from_other_plugin(100, &format!("there is no plugin `{kind}` in CNI_PATH"))
        };
        let program = found.find(|path| path.is_file()).ok_or_else(missing)?;
        let done = self.execute_program(&program, command)?;
        if done.status.success() {
            return Ok(done.stdout);
        }
        Err(match serde_json::from_slice(&done.stdout) {
            Ok(PluginErrorResponse { code, msg, details }) if details.is_empty() => {
                CniError::from_other_plugin(code, &format!("{kind}: {msg}"))
            }
            Ok(PluginErrorResponse { code, msg, details }) => {
                CniError::from_other_plugin(code, &format!("{kind}: {msg}: {details}"))
            }
            Err(_) => CniError::from_other_plugin(100, &format!("{kind}: it failed")),
        })
    }

    fn execute_program(&self, program: &Path, command: &str) -> Result<std::process::Output> {
        let mut child = Command::new(program)
            .env("CNI_COMMAND", command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .or_file_error("run", program)?;
        // It may end without reading.
        let _ = child
            .stdin
            .take()
            .map(|mut input| input.write_all(self.config));
        child.wait_with_output().or_file_error("run", program)
    }
}
