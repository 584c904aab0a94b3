//! Rejects a member that would refuse the rest of its cluster. A member with the host's records
//! admits other hosts only with a certificate, or with `--insecure`.

use super::flag_parser::RawFlagValueParser;
use super::{InitialClusterState, MemberConfig, RawFlags};
use netpipe_base::{Error, Result};

pub fn refused_peers_error() -> Error {
    Error::usage(
        "this member has the host's records, and would refuse the other members, because it \
         cannot verify them",
    )
    .with_hint(
        "give all members certificates from `netpipe kv certs` and --peer-trusted-ca-file, or \
         admit everybody with --insecure",
    )
}

/// Makes the check of a member's start, as far as the flags alone allow.
pub fn reject_flags_that_refuse_peers(flags: &RawFlags) -> Result<()> {
    let parser = RawFlagValueParser { flags };
    let is_set = |name: &str| flags.get(name).is_some_and(|value| !value.is_empty());
    if is_set("config-file")
        || is_set("data-dir")
        || is_set("peer-trusted-ca-file")
        || parser.parse_bool("insecure")?
    {
        return Ok(());
    }

    let founders = parser.parse_list("initial-cluster");
    let mut names = founders.iter().map(|founder| founder.split('=').next());
    let first_name = names.next();
    let has_other_members = names.any(|name| Some(name) != first_name)
        || parser.parse_initial_cluster_state()? == InitialClusterState::Existing;

    let tls = false;
    let urls = parser.parse_urls("listen-peer-urls", tls)?;
    if has_other_members && urls.iter().any(|url| !url.is_loopback()) {
        return Err(refused_peers_error());
    }
    Ok(())
}

impl MemberConfig {
    pub(crate) fn is_configured_for_multi_member_cluster(&self) -> bool {
        self.initial_cluster.len() > 1 || self.bootstrap == InitialClusterState::Existing
    }
}
