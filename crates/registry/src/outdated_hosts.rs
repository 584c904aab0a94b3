//! The one check of other hosts' releases: netpipe works only beside the previous release.

use crate::host::list_running_agents;
use netpipe_base::{Error, Result};
use netpipe_spec::escape_and_truncate;
use netpipe_store::Kv;

pub const OLDEST_SUPPORTED_RELEASE: &str = "0.7.0";

/// Returns the numbers by which releases are ordered. A suffix such as `-rc.1` does not count.
pub fn parse_release_numbers(release: &str) -> Vec<u64> {
    let parts = release.split(['.', '-', '+']).take(3);
    parts.map(|part| part.parse().unwrap_or(0)).collect()
}

/// `release` is empty for an agent's record that cannot be read, which only a later release writes.
pub fn is_release_outdated(release: &str) -> bool {
    !release.is_empty()
        && parse_release_numbers(release) < parse_release_numbers(OLDEST_SUPPORTED_RELEASE)
}

pub fn outdated_host_error(host: &str) -> Error {
    let host = escape_and_truncate(host);
    Error::conflict(format!(
        "host `{host}` runs a release of netpipe before {OLDEST_SUPPORTED_RELEASE}"
    ))
    .with_hint(format!("upgrade it to {OLDEST_SUPPORTED_RELEASE} first, and restart its agent"))
}

/// Fails if any host's agent runs an outdated release, which may ignore what the hosts share.
pub fn reject_outdated_agents(kv: &dyn Kv) -> Result<()> {
    for (host, agent) in list_running_agents(kv)? {
        if is_release_outdated(&agent.release) {
            return Err(outdated_host_error(&host));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::is_release_outdated;

    #[test]
    fn releases_before_the_oldest_supported_one_are_outdated() {
        for release in ["0.2.0", "0.6.99"] {
            assert!(is_release_outdated(release), "{release}");
        }
        for release in ["", "0.7.0", "0.10.0", "1.0.0", env!("CARGO_PKG_VERSION")] {
            assert!(!is_release_outdated(release), "{release}");
        }
    }
}
