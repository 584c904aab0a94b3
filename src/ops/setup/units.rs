//! The files of systemd's units.

use std::fs;
use std::path::Path;

use super::files::read;
use super::{Change, Places, Step};
use crate::error::Result;

pub const MEMBER: &str = "netpipe-member.service";
pub const BOOT: &str = "netpipe-boot.service";
pub const SOCKET: &str = "netpipe-agent.socket";
pub const AGENT: &str = "netpipe-agent.service";

/// In the order in which they start.
pub(super) const UNITS: [(&str, &str); 4] = [
    (MEMBER, include_str!("netpipe-member.service")),
    (BOOT, include_str!("netpipe-boot.service")),
    (SOCKET, include_str!("netpipe-agent.socket")),
    (AGENT, include_str!("netpipe-agent.service")),
];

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
            false => Step::write(own, text),
        }
    });
    steps.into_iter().collect()
}

pub(super) fn undoing(places: &Places) -> Result<Vec<Step>> {
    let steps = UNITS.map(|(name, template)| {
        let own = places.unit(name);
        Ok(match is_administrators(&own, template)? {
            true => Step::of(own, Change::Kept),
            false => Step::remove(own),
        })
    });
    steps.into_iter().collect()
}

/// Whether a unit is masked, linked or edited.
fn is_administrators(path: &Path, template: &str) -> Result<bool> {
    if fs::symlink_metadata(path).is_ok_and(|about| about.is_symlink()) {
        return Ok(true);
    }
    Ok(read(path)?.is_some_and(|text| is_edited(&text, template)))
}

/// Whether a unit has a directive or a subcommand that no `setup` has written. Releases differ in
/// values and have fewer directives, so a directive that a template drops has to be named here.
fn is_edited(text: &str, template: &str) -> bool {
    fn directives(text: &str) -> impl Iterator<Item = (&str, &str)> {
        let lines = text.lines().map(str::trim);
        let lines = lines.filter(|line| !line.starts_with(['#', ';']));
        lines.filter_map(|line| line.split_once('='))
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
    use super::{UNITS, is_edited};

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
        assert!(UNITS.iter().all(|(_, text)| !is_edited(text, text)));
    }
}
