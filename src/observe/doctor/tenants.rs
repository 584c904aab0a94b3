//! Probes the kernel for what tenants and NAT need, in a temporary network namespace.

use super::{Check, Status};
use crate::sys::firewall::Part;
use crate::sys::module;
use crate::sys::netlink::KernelError;
use crate::sys::netns::{self, Netns};

const NAME: &str = "tenants";

pub fn examine() -> Check {
    // A probe would load them.
    let is_loadable = |part: &Part| module::loadable_by_name(part.module().0);
    let (later, now): (Vec<_>, Vec<_>) = Part::ALL.into_iter().partition(is_loadable);
    let first_refused = || {
        let mut parts = now.iter().filter(|_| !later.contains(&Part::Tables));
        parts.find_map(|part| Some((*part, part.attempt().err()?)))
    };
    let scratch = netns::create().and_then(|fd| Netns::from_fd(fd, "the scratch namespace"));
    match scratch.and_then(|scratch| scratch.run(first_refused)) {
        // The check of the scratch namespace says why.
        Err(_) => Check::new(NAME, Status::Info, "not tried"),
        Ok(Some((part, error))) => refused(part, &error),
        Ok(None) if later.is_empty() => Check::new(
            NAME,
            Status::Ok,
            "the kernel has nftables with connection tracking and NAT",
        ),
        Ok(None) => {
            let modules: Vec<_> = later.iter().map(|part| part.module().0).collect();
            let detail = format!(
                "the kernel loads these modules when they are needed: {}",
                modules.join(", ")
            );
            Check::new(NAME, Status::Info, detail)
        }
    }
}

fn refused(part: Part, error: &KernelError) -> Check {
    let (module, option) = part.module();
    let detail =
        format!("no networks with --tenant or --nat: the kernel refuses {module}: {error}");
    let check = Check::new(NAME, Status::Warn, detail);
    match error.errno {
        libc::EPERM => check,
        _ => check.fix(format!(
            "modprobe {module}, or use a kernel built with {option}"
        )),
    }
}
