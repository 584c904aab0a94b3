//! Compares a port's security rules in nftables with the attachment's record.

use netpipe_base::{Result, ResultExt as _};
use netpipe_plan::port_security::SecuredPort;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::IfName;
use netpipe_sys::firewall::PortIngressTable;
use netpipe_sys::link::Link;

/// Returns the port's name if the port exists, should be secured, and its nftables table differs
/// from the record.
pub fn find_port_with_outdated_rules(
    record: &AttachmentRecord,
    link: Option<&Link>,
) -> Result<Option<IfName>> {
    let Some(port) = link.and(SecuredPort::from_record(record)) else {
        return Ok(None);
    };
    let has_exact_rules = PortIngressTable(&port.name)
        .has_exact_rules(&port.build_nft_chains())
        .or_fail_with(|| format!("cannot read the port security of `{}`", port.name))?;
    Ok((!has_exact_rules).then_some(port.name))
}
