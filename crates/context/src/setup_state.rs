//! Finds out whether `netpipe setup` has run on this host, which decides how to start the agent.

use std::path::Path;

use crate::settings_file;

/// The agent's unit as `netpipe setup` and a package install it, relative to the root directory.
const AGENT_UNIT_FILES: [&str; 2] =
    ["etc/systemd/system/netpipe-agent.service", "usr/lib/systemd/system/netpipe-agent.service"];

fn has_agent_unit(root: &Path) -> bool {
    AGENT_UNIT_FILES.iter().any(|file| root.join(file).exists())
}

pub fn choose_agent_start_command(state_dir: &Path) -> &'static str {
    if !has_agent_unit(&settings_file::resolve_setup_root(Some(state_dir))) {
        "netpipe setup"
    } else if Path::new("/run/systemd/system").exists() {
        "systemctl start netpipe-agent"
    } else {
        "netpipe agent --docker-plugin /run/docker/plugins/netpipe.sock"
    }
}

/// Returns whether `netpipe setup` or a package has installed the settings or the agent's unit.
pub fn is_host_set_up(state_dir: &Path) -> bool {
    let root = settings_file::resolve_setup_root(Some(state_dir));
    root.join(settings_file::SETTINGS_FILE).exists() || has_agent_unit(&root)
}
