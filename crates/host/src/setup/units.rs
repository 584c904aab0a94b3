//! The files of systemd's units.

use std::fs;
use std::path::Path;

use sha2::{Digest as _, Sha256};

use super::files::read;
use super::{Change, Places, Step};
use netpipe_base::Result;

pub const MEMBER: &str = "netpipe-member.service";
pub const BOOT: &str = "netpipe-boot.service";
pub const SOCKET: &str = "netpipe-agent.socket";
pub const AGENT: &str = "netpipe-agent.service";
/// The agent starts this one, unless it has `--no-dns`.
pub const DNS: &str = "netpipe-dns.service";
pub const DRAIN: &str = "netpipe-drain.service";

/// In the order in which they start.
pub(super) const UNITS: [(&str, &str); 6] = [
    (MEMBER, include_str!("netpipe-member.service")),
    (BOOT, include_str!("netpipe-boot.service")),
    (SOCKET, include_str!("netpipe-agent.socket")),
    (AGENT, include_str!("netpipe-agent.service")),
    (DNS, include_str!("netpipe-dns.service")),
    (DRAIN, include_str!("netpipe-drain.service")),
];

/// Quadlet's units have names of their own, so netpipe's cannot name them. `Before=network-online.target`
/// would be a cycle where /var is a network mount.
const QUADLET: &str = "# Written by `netpipe setup`.\n[Unit]\nAfter=netpipe-agent.service\nBefore=netpipe-drain.service\n";

/// At a shutdown, systemd itself stops the scopes of Podman's other containers. It leaves Docker's to the daemon.
const SCOPES: &str = "# Written by `netpipe setup`.\n[Unit]\nBefore=netpipe-drain.service\n";

/// Only a host's first setup writes this. On an upgraded host, a collector may be reading JSON from the journal.
const TEXT_LOG: &str =
    "# Written by `netpipe setup`.\n[Service]\nEnvironment=NETPIPE_LOG_FORMAT=text\n";

/// The start of a written unit's last line, which has the checksum of all before it.
const SEAL: &str = "# `netpipe setup` leaves this file alone once it is edited. ";

/// The program's path in the packaged units.
const PACKAGED: &str = "/usr/bin/netpipe";

/// The steps to units that call this program with these options.
pub(super) fn steps(places: &Places, program: &Path, options: &[String]) -> Result<Vec<Step>> {
    let program = program.display().to_string();
    let words: Vec<_> = [program]
        .iter()
        .chain(options)
        .map(|it| quoted(it))
        .collect();
    let steps = UNITS.map(|(name, template)| {
        let text = template.replace(PACKAGED, &words.join(" "));
        let (own, packaged) = (places.unit(name), places.packaged_unit(name));
        if is_administrators(&own, template)? {
            return Ok(Step::of(own, Change::Kept));
        }
        // A copy of the packaged unit would hide the next package's.
        match read(&packaged)?.as_ref() == Some(&text) {
            true if own.exists() => Ok(Step::remove(own)),
            true => Ok(Step::of(packaged, Change::Unchanged)),
            false => Step::write(own, sealed(&text)),
        }
    });
    let quadlet = Step::write(places.quadlet(), QUADLET.into());
    let scopes = Step::write(places.podman_scopes(), SCOPES.into());
    let logs_text = !places.devices().exists() || places.log_format().exists();
    let log = logs_text.then(|| Step::write(places.log_format(), TEXT_LOG.into()));
    let drop_ins = [quadlet, scopes].into_iter().chain(log);
    steps.into_iter().chain(drop_ins).collect()
}

pub(super) fn undoing(places: &Places) -> Result<Vec<Step>> {
    let steps = UNITS.map(|(name, template)| {
        let own = places.unit(name);
        Ok(match is_administrators(&own, template)? {
            true => Step::of(own, Change::Kept),
            false => Step::remove(own),
        })
    });
    let drop_ins = [
        places.quadlet(),
        places.podman_scopes(),
        places.log_format(),
    ];
    let drop_ins = drop_ins.map(|it| Ok(Step::remove(it)));
    steps.into_iter().chain(drop_ins).collect()
}

fn sealed(text: &str) -> String {
    let digest = Sha256::digest(text);
    let sum: String = digest[..4].iter().map(|it| format!("{it:02x}")).collect();
    format!("{text}{SEAL}{sum}\n")
}

/// Whether a unit is masked, linked or edited.
fn is_administrators(path: &Path, template: &str) -> Result<bool> {
    if fs::symlink_metadata(path).is_ok_and(|about| about.is_symlink()) {
        return Ok(true);
    }
    Ok(read(path)?.is_some_and(|text| is_edited(&text, template)))
}

/// Whether a unit differs from what `setup` wrote. One of a release that wrote no checksum has other
/// values and fewer directives, so only a new directive or another subcommand tells.
fn is_edited(text: &str, template: &str) -> bool {
    fn directives(text: &str) -> impl Iterator<Item = (&str, &str)> {
        let lines = text.lines().map(str::trim);
        let lines = lines.filter(|line| !line.starts_with(['#', ';']));
        lines.filter_map(|line| line.split_once('='))
    }
    if let Some((body, _)) = text.split_once(SEAL) {
        return sealed(body) != text;
    }
    directives(text).any(
        |(name, value)| match directives(template).find(|(own, _)| *own == name) {
            Some(("ExecStart", own)) => !value.ends_with(own.trim_start_matches(PACKAGED)),
            own => own.is_none(),
        },
    )
}

/// Quotes a word for a unit file (systemd.service(5), "Command lines").
fn quoted(word: &str) -> String {
    let mut text = String::with_capacity(word.len());
    for c in word.chars() {
        match c {
            '%' | '$' => text.extend([c, c]),
            '"' | '\'' | '\\' => text.extend(['\\', c]),
            _ => text.push(c),
        }
    }
    match word.is_empty() || word.contains(char::is_whitespace) {
        true => format!("\"{text}\""),
        false => text,
    }
}

#[cfg(test)]
mod tests {
    use super::{UNITS, is_edited, sealed};

    #[test]
    fn an_earlier_releases_unit_is_not_the_administrators() {
        let agent = UNITS[3].1;
        let earlier = "[Unit]\nDescription=netpipe agent\nAfter=netpipe-boot.service\n[Service]\n\
                       Type=notify\nExecStart=/opt/netpipe --kv http://a:1 agent\nWatchdogSec=3h\n\
                       Restart=always\nRestartSec=1\nKillMode=process\nNoNewPrivileges=yes\n";
        assert!(!is_edited(earlier, agent));
        assert!(is_edited(
            &format!("{earlier}Environment=NETPIPE_KV=b:1\n"),
            agent
        ));
        assert!(is_edited(
            &earlier.replace("a:1 agent", "a:1 agent --no-dns"),
            agent
        ));
    }

    #[test]
    fn any_edit_of_a_written_unit_shows() {
        let (template, written) = (UNITS[3].1, sealed("[Service]\nRestartSec=1\nGone=1\n"));
        assert!(!is_edited(&written, template));
        assert!(is_edited(&written.replace("Sec=1", "Sec=7"), template));
        assert!(is_edited(&format!("{written}RestartSec=7\n"), template));
    }
}
