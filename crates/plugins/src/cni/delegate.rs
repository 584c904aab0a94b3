//! Calls another CNI plugin, such as `host-local` or `dhcp`, to allocate addresses for netpipe's
//! links.
//!
//! In CNI the main plugin, not the runtime, runs the IPAM plugin. netpipe finds it in `CNI_PATH`,
//! and passes on its own environment and configuration.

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

/// IPAM plugins that are known to work before the container's interface exists.
const IPAM_PLUGINS_NEEDING_NO_LINK: [&str; 3] = ["host-local", "static", "whereabouts"];

pub(crate) struct IpamDelegate<'a> {
    /// The plugin's name, from `ipam.type`.
    kind: &'a str,
    /// The raw network configuration, which the plugin gets on standard input.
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
    /// Returns the IPAM plugin that `config` names, or `None` if there is none or it is netpipe
    /// itself.
    pub fn from_config(config: &'a CniConfig) -> Option<Self> {
        if config.uses_same_plugin_for_ipam() {
            return None;
        }

        let kind = config.ipam_type()?;
        let config = &config.text;
        Some(Self { kind, config })
    }

    /// Returns whether the IPAM plugin may need the container's interface to exist, as `dhcp` does.
    /// An unknown plugin is assumed to need it.
    ///
    /// A plugin that does not need the interface is called first, so that the link and its
    /// addresses are created in one transaction.
    pub fn needs_existing_link(&self) -> bool {
        !IPAM_PLUGINS_NEEDING_NO_LINK.contains(&self.kind)
    }

    /// Returns whether this is the `dhcp` plugin, whose gateway is an existing router.
    pub fn is_dhcp(&self) -> bool {
        self.kind == "dhcp"
    }

    pub fn call_ipam_plugin_add(&self) -> Result<CniResult, CniError> {
        let kind = escape_and_truncate(self.kind);
        match serde_json::from_slice::<CniResult>(&self.call("ADD")?) {
            Ok(result) if !result.ips.is_empty() => Ok(result),
            Ok(_) => Err(CniError::from_other_plugin(
                CniError::OTHER_FAILURE,
                &format!("`{kind}` returned no address"),
            )),
            Err(_) => Err(CniError::from_other_plugin(
                CniError::DECODE_FAILURE,
                &format!("`{kind}` returned no result"),
            )),
        }
    }

    pub fn call(&self, command: &str) -> Result<Vec<u8>, CniError> {
        let kind = escape_and_truncate(self.kind);
        // Only the last component of `ipam.type` is used, so that a configuration cannot name a
        // program outside `CNI_PATH`.
        let name = Path::new(self.kind).file_name().unwrap_or_default();
        let search_path = env::var_os("CNI_PATH").unwrap_or_default();
        let program = env::split_paths(&search_path)
            .map(|directory| directory.join(name))
            .find(|candidate| candidate.is_file())
            .ok_or_else(|| {
                CniError::from_other_plugin(
                    CniError::OTHER_FAILURE,
                    &format!("plugin `{kind}` not found in CNI_PATH"),
                )
            })?;

        let output = self.execute_program(&program, command)?;
        if output.status.success() {
            return Ok(output.stdout);
        }

        Err(match serde_json::from_slice(&output.stdout) {
            Ok(PluginErrorResponse { code, msg, details }) if details.is_empty() => {
                CniError::from_other_plugin(code, &format!("{kind}: {msg}"))
            }
            Ok(PluginErrorResponse { code, msg, details }) => {
                CniError::from_other_plugin(code, &format!("{kind}: {msg}: {details}"))
            }
            Err(_) => {
                CniError::from_other_plugin(CniError::OTHER_FAILURE, &format!("{kind}: it failed"))
            }
        })
    }

    fn execute_program(&self, program: &Path, command: &str) -> Result<std::process::Output> {
        let mut child = Command::new(program)
            .env("CNI_COMMAND", command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .or_file_error("run", program)?;

        // Ignore write errors: the plugin may exit without reading its input.
        if let Some(mut input) = child.stdin.take() {
            let _ = input.write_all(self.config);
        }
        child.wait_with_output().or_file_error("run", program)
    }
}
