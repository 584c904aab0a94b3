//! Plans the systemd unit files that `netpipe setup` writes to `/etc/systemd/system`, and that
//! `setup --undo` removes.
//!
//! The units are built into the program, with `/usr/bin/netpipe` replaced by the program's actual
//! path. Two things keep `setup` from simply writing them. If a package has installed an identical
//! unit, a local copy would hide the package's next version, so none is kept. And if the
//! administrator has edited a unit, say to add `--no-dns`, the edit must survive. To notice that,
//! each written file ends with a comment that has a checksum of the rest.

use std::fs;
use std::path::Path;

use sha2::{Digest as _, Sha256};

use super::files::read_if_exists;
use super::{SetupFileChangeKind, SetupFileStep, SetupPaths};
use netpipe_base::Result;

/// The unit of the built-in store's server (`kv serve`).
pub const MEMBER_UNIT: &str = "netpipe-member.service";
/// The unit that restores netpipe's bridges, tunnels and routes at boot.
pub const BOOT_UNIT: &str = "netpipe-boot.service";
pub const AGENT_SOCKET_UNIT: &str = "netpipe-agent.socket";
pub const AGENT_UNIT: &str = "netpipe-agent.service";
/// The unit of the DNS server. The agent starts it, unless the agent has `--no-dns`.
pub const DNS_UNIT: &str = "netpipe-dns.service";
/// The unit that drains the host at shutdown, before its containers stop.
pub const DRAIN_UNIT: &str = "netpipe-drain.service";

/// The name and text of each unit, in start order.
pub(super) const UNIT_TEMPLATES: [(&str, &str); 6] = [
    (MEMBER_UNIT, include_str!("netpipe-member.service")),
    (BOOT_UNIT, include_str!("netpipe-boot.service")),
    (AGENT_SOCKET_UNIT, include_str!("netpipe-agent.socket")),
    (AGENT_UNIT, include_str!("netpipe-agent.service")),
    (DNS_UNIT, include_str!("netpipe-dns.service")),
    (DRAIN_UNIT, include_str!("netpipe-drain.service")),
];

/// The drop-in that orders Quadlet's container units relative to netpipe's units. netpipe's units
/// cannot name the container units, because their names vary. `Before=network-online.target` would
/// form a cycle where /var is a network mount.
const QUADLET_DROP_IN: &str = "# Written by `netpipe setup`.\n[Unit]\nAfter=netpipe-agent.service\nBefore=netpipe-drain.service\n";

/// The drop-in that makes systemd drain the host before it stops the scopes of Podman's other
/// containers at shutdown. Docker's scopes need none, because systemd leaves them to the daemon.
const PODMAN_SCOPES_DROP_IN: &str =
    "# Written by `netpipe setup`.\n[Unit]\nBefore=netpipe-drain.service\n";

/// The drop-in that makes the agent log text. Only a host's first setup creates it: on an upgraded
/// host, a log collector may be reading JSON from the journal.
const TEXT_LOG_DROP_IN: &str =
    "# Written by `netpipe setup`.\n[Service]\nEnvironment=NETPIPE_LOG_FORMAT=text\n";

/// The start of a generated unit file's last line, which ends with the checksum of everything
/// before it.
const CHECKSUM_LINE_PREFIX: &str = "# `netpipe setup` leaves this file alone once it is edited. ";

/// The program's path in the packaged units.
const PACKAGED_PROGRAM_PATH: &str = "/usr/bin/netpipe";

pub(super) fn plan_unit_file_writes(
    paths: &SetupPaths,
    program: &Path,
    options: &[String],
) -> Result<Vec<SetupFileStep>> {
    let program = program.display().to_string();
    let command: Vec<_> =
        [program].iter().chain(options).map(|argument| quote_unit_arg(argument)).collect();

    let mut steps = Vec::new();
    for (name, template) in UNIT_TEMPLATES {
        steps.push(plan_unit_file(paths, name, template, &command.join(" "))?);
    }

    let mut drop_ins = vec![
        (paths.quadlet_drop_in(), QUADLET_DROP_IN),
        (paths.podman_scopes_drop_in(), PODMAN_SCOPES_DROP_IN),
    ];
    // Every setup writes the CDI file, so a host without one has not been set up before.
    let is_first_setup = !paths.cdi_spec_file().exists();
    if is_first_setup || paths.log_format_drop_in().exists() {
        drop_ins.push((paths.log_format_drop_in(), TEXT_LOG_DROP_IN));
    }
    for (path, text) in drop_ins {
        steps.push(SetupFileStep::plan_write(path, text.into())?);
    }
    Ok(steps)
}

/// Plans the file of one unit, in which `command` replaces the packaged program's path.
fn plan_unit_file(
    paths: &SetupPaths,
    name: &str,
    template: &str,
    command: &str,
) -> Result<SetupFileStep> {
    let local_path = paths.unit_file(name);
    if is_customized_by_admin(&local_path, template)? {
        return Ok(SetupFileStep::new(local_path, SetupFileChangeKind::Kept));
    }

    let text = template.replace(PACKAGED_PROGRAM_PATH, command);
    let packaged_path = paths.packaged_unit_file(name);
    if read_if_exists(&packaged_path)?.as_ref() != Some(&text) {
        return SetupFileStep::plan_write(local_path, with_checksum_line(&text));
    }

    // The packaged unit has the right text, so use it: a local copy would hide the next package's
    // version.
    Ok(if local_path.exists() {
        SetupFileStep::plan_remove(local_path)
    } else {
        SetupFileStep::new(packaged_path, SetupFileChangeKind::Unchanged)
    })
}

/// Plans removing the drop-ins, and the units that the administrator has not customized.
pub(super) fn plan_unit_file_removal(paths: &SetupPaths) -> Result<Vec<SetupFileStep>> {
    let mut steps = Vec::new();
    for (name, template) in UNIT_TEMPLATES {
        let local_path = paths.unit_file(name);
        steps.push(if is_customized_by_admin(&local_path, template)? {
            SetupFileStep::new(local_path, SetupFileChangeKind::Kept)
        } else {
            SetupFileStep::plan_remove(local_path)
        });
    }

    let drop_ins =
        [paths.quadlet_drop_in(), paths.podman_scopes_drop_in(), paths.log_format_drop_in()];
    steps.extend(drop_ins.map(SetupFileStep::plan_remove));
    Ok(steps)
}

fn with_checksum_line(text: &str) -> String {
    let digest = Sha256::digest(text);
    let checksum = hex::encode(&digest[..4]);
    format!("{text}{CHECKSUM_LINE_PREFIX}{checksum}\n")
}

/// Returns whether the administrator has masked, linked or edited a unit file.
fn is_customized_by_admin(path: &Path, template: &str) -> Result<bool> {
    if fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_symlink()) {
        return Ok(true);
    }
    Ok(read_if_exists(path)?.is_some_and(|text| is_edited(&text, template)))
}

/// Returns whether a unit file differs from what `setup` wrote. Releases without checksums wrote
/// other values and fewer directives, so in their files only an added directive or another
/// subcommand counts as an edit.
fn is_edited(text: &str, template: &str) -> bool {
    fn parse_directives(text: &str) -> impl Iterator<Item = (&str, &str)> {
        text.lines()
            .map(str::trim)
            .filter(|line| !line.starts_with(['#', ';']))
            .filter_map(|line| line.split_once('='))
    }

    if let Some((body, _)) = text.split_once(CHECKSUM_LINE_PREFIX) {
        return with_checksum_line(body) != text;
    }

    parse_directives(text).any(|(name, value)| {
        match parse_directives(template).find(|(template_name, _)| *template_name == name) {
            Some(("ExecStart", template_command)) => {
                !value.ends_with(template_command.trim_start_matches(PACKAGED_PROGRAM_PATH))
            }
            Some(_) => false,
            None => true,
        }
    })
}

/// Quotes an argument for a command line in a unit file (systemd.service(5), "Command lines").
fn quote_unit_arg(argument: &str) -> String {
    let mut text = String::with_capacity(argument.len());
    for c in argument.chars() {
        match c {
            '%' | '$' => text.extend([c, c]),
            '"' | '\'' | '\\' => text.extend(['\\', c]),
            _ => text.push(c),
        }
    }

    if argument.is_empty() || argument.contains(char::is_whitespace) {
        format!("\"{text}\"")
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use super::{UNIT_TEMPLATES, is_edited, with_checksum_line};

    #[test]
    fn an_earlier_releases_unit_is_not_the_administrators() {
        let agent = UNIT_TEMPLATES[3].1;
        let earlier = "[Unit]\nDescription=netpipe agent\nAfter=netpipe-boot.service\n[Service]\n\
                       Type=notify\nExecStart=/opt/netpipe --kv http://a:1 agent\nWatchdogSec=3h\n\
                       Restart=always\nRestartSec=1\nKillMode=process\nNoNewPrivileges=yes\n";
        assert!(!is_edited(earlier, agent));
        assert!(is_edited(&format!("{earlier}Environment=NETPIPE_KV=b:1\n"), agent));
        assert!(is_edited(&earlier.replace("a:1 agent", "a:1 agent --no-dns"), agent));
    }

    #[test]
    fn any_edit_of_a_written_unit_shows() {
        let template = UNIT_TEMPLATES[3].1;
        let written = with_checksum_line("[Service]\nRestartSec=1\nGone=1\n");
        assert!(!is_edited(&written, template));
        assert!(is_edited(&written.replace("Sec=1", "Sec=7"), template));
        assert!(is_edited(&format!("{written}RestartSec=7\n"), template));
    }
}
