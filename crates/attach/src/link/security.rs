//! Compares a port's security with its record.

use netpipe_base::{Context as _, Result};
use netpipe_plan::port_security::SecuredPort;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::IfName;
use netpipe_sys::firewall::PortTable;
use netpipe_sys::link::Link;

/// The name of an existing port whose table is not as recorded.
pub fn unsecured(record: &AttachmentRecord, link: Option<&Link>) -> Result<Option<IfName>> {
    let Some(port) = link.and(SecuredPort::of(record)) else {
        return Ok(None);
    };
    let holds = PortTable(&port.name).has_chains(&port.chains());
    let holds = holds.or_failed(|| format!("cannot read the port security of `{}`", port.name))?;
    Ok((!holds).then_some(port.name))
}
