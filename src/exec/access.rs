//! Changes the table of a router's access lists.

use super::refusal::refused;
use crate::error::{Context as _, Result};
use crate::router::access::{LEARNT_FOR, TABLE, vacated};
use crate::sys::conntrack;
use crate::sys::firewall::patch::{self, OpenTable, Patch};
use crate::sys::firewall::{Element, timed};

/// Applies a patch in the namespace of this thread.
pub fn patch(patch: &Patch) -> Result<()> {
    // The next holder of an address would get packets as replies. This comes first, because after the patch nothing
    // tells that it is due.
    conntrack::forget_addresses(&vacated(patch))
        .or_failed(|| "cannot delete stale entries of connection tracking".into())?;
    patch::apply(patch).map_err(|error| {
        let is_lack = matches!(
            error.errno,
            libc::EOPNOTSUPP | libc::ENOENT | libc::EINVAL | libc::EPROTONOSUPPORT
        );
        let failed = refused(format!("cannot write the nftables table `{TABLE}`"), error);
        match is_lack {
            true => failed.hint(
                "access lists need nftables with connection tracking and its marks \
                 (CONFIG_NFT_CT, CONFIG_NF_CONNTRACK_MARK)",
            ),
            false => failed,
        }
    })
}

/// Adds or renews the learnt addresses `new`, and deletes `gone`.
pub fn learn(table: OpenTable, new: &[Element], gone: &[Element]) -> Result<()> {
    timed::renew(table, (new, gone), LEARNT_FOR)
        .or_failed(|| format!("cannot write learnt addresses into the nftables table `{TABLE}`"))
}
