//! Writes the table of `netpipe_plan::tunnel_firewall`. It is derived from the records, so it has no
//! step: a rollback restores the records, and then writes it again.

use crate::dry_run;
use netpipe_base::{Result, ResultExt as _};
use netpipe_sys::firewall::{NftFamily, NftTable};

/// Creates or replaces the table, unless the kernel lacks its family.
pub fn write_table(table: &NftTable) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }

    match table.create_or_replace() {
        Err(_) if !NftFamily::Inet.is_supported() => Ok(()),
        result => {
            result.or_fail_with(|| format!("cannot write the nftables table `{}`", table.name))
        }
    }
}

pub fn delete_table(name: &'static str) -> Result<()> {
    if !dry_run::is_enabled() {
        NftTable::delete(name)
            .or_fail_with(|| format!("cannot delete the nftables table `{name}`"))?;
    }
    Ok(())
}
