//! Compares a port's security with its record.

use netpipe_base::{Result, ResultExt as _};
use netpipe_plan::port_security::SecuredPort;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::IfName;
use netpipe_sys::firewall::PortIngressTable;
use netpipe_sys::link::Link;

/// The name of an existing port whose table is not as recorded.
pub fn find_port_with_outdated_rules(
    record: &AttachmentRecord,
    link: Option<&Link>,
) -> Result<Option<IfName>> {
    let Some(port) = link.and(SecuredPort::from_record(record)) else {
        return Ok(None);
    };
    let holds = PortIngressTable(&port.name).has_exact_rules(&port.build_nft_chains());
    let holds =
        holds.or_fail_with(|| format!("cannot read the port security of `{}`", port.name))?;
    Ok((!holds).then_some(port.name))
}
