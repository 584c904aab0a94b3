//! The file by which a container finds its DNS servers (resolv.conf(5)).

use std::fs;
use std::io::{self, Read};
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The most bytes of such a file.
const LONGEST: u64 = 64 << 10;

/// Puts a server before those that the engine has written; whether it did. If that one is gone one day,
/// the others are asked.
pub fn prefer(path: &Path, server: IpAddr) -> io::Result<bool> {
    if fs::metadata(path)?.len() > LONGEST {
        return Ok(false);
    }
    let text = fs::read_to_string(path)?;
    let Some(new) = preferred(&text, server) else {
        return Ok(false);
    };
    // The engine has mounted this very file, so it is written and not replaced.
    fs::write(path, new)?;
    Ok(true)
}

/// The line above a server that [`put_before`] has added.
const MARK: &str = "# netpipe's agent, for the names of other hosts' containers\n";

/// Has a server asked before `other`, or none any more, in the file of a container that runs. `choose` gets
/// the one that is asked so far. A file with further servers is somebody's own, and gets none.
pub fn put_before(
    path: &Path,
    other: IpAddr,
    choose: impl FnOnce(Option<IpAddr>) -> Option<IpAddr>,
) -> io::Result<()> {
    // The container may hold a lease on the file, for which nobody waits.
    let mut options = fs::File::options();
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    let file = options.read(true).write(true).open(path)?;
    let mut text = String::new();
    (&file).take(LONGEST).read_to_string(&mut text)?;
    let own = text.strip_prefix(MARK).and_then(|own| own.split_once('\n'));
    let (line, rest) = own.unwrap_or(("", &text));
    if text.len() as u64 == LONGEST || servers(rest) != [other] {
        return Ok(());
    }
    let new = match choose(servers(line).pop()) {
        Some(server) => format!("{MARK}nameserver {server}\n{rest}"),
        None => rest.to_owned(),
    };
    if new == text {
        return Ok(());
    }
    // The container may read it at any moment, so it is never empty, and never has a rest of the old text.
    let padding = "\n".repeat(text.len().saturating_sub(new.len()));
    file.write_all_at(format!("{new}{padding}").as_bytes(), 0)?;
    file.set_len(new.len() as u64)
}

/// The file with that server first; none if it names others that somebody has asked for, or Docker's own,
/// which knows more.
fn preferred(text: &str, server: IpAddr) -> Option<String> {
    let own = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let behind = fs::read_to_string("/run/systemd/resolve/resolv.conf").unwrap_or_default();
    let usual = [&own, &behind].into_iter().flat_map(|text| servers(text));
    let usual: Vec<IpAddr> = usual.chain(DEFAULTS.map(Into::into)).collect();
    let told = servers(text);
    if told.iter().any(|one| !usual.contains(one)) {
        return None;
    }
    Some(format!("nameserver {server}\n{text}"))
}

/// What engines write if the host has no server that containers reach.
const DEFAULTS: [[u8; 4]; 2] = [[8, 8, 8, 8], [8, 8, 4, 4]];

pub fn servers(text: &str) -> Vec<IpAddr> {
    let lines = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("nameserver"));
    lines.filter_map(|rest| rest.trim().parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::preferred;

    #[test]
    fn what_somebody_asked_for_stays() {
        let server = "10.0.0.1".parse().unwrap();
        let with = |text: &str| preferred(text, server);
        let usual = "search lan\nnameserver 8.8.8.8\n";
        assert_eq!(
            with(usual).unwrap(),
            format!("nameserver 10.0.0.1\n{usual}")
        );
        assert_eq!(with("").unwrap(), "nameserver 10.0.0.1\n");
        for other in ["nameserver 192.0.2.53\n", "nameserver 127.0.0.11\n"] {
            assert_eq!(with(other), None);
        }
        assert_eq!(with("nameserver 10.0.0.1\nnameserver 8.8.8.8\n"), None);
    }
}
