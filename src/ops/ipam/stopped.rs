//! The addresses that Docker's stopped containers keep in a served network, on any host. They do not prevent its removal,
//! as they would not with Docker's own, and Docker's network goes with it.

use std::cell::RefCell;
use std::net::IpAddr;

use crate::error::{Error, Result};
use crate::ops::Context;
use crate::registry::note::{Holder, Note};
use crate::spec::{NetworkName, shown};

/// The reservations that a change of networks has freed so far, each with its note.
pub(super) struct Freed<'c> {
    ctx: &'c Context,
    all: RefCell<Vec<(NetworkName, IpAddr, String)>>,
}

/// Runs a change of networks. If it fails, the stopped containers get back the addresses that it has freed.
pub(super) fn changing<T>(
    ctx: &Context,
    change: impl FnOnce(&Freed<'_>) -> Result<T>,
) -> Result<T> {
    let all = RefCell::default();
    let freed = Freed { ctx, all };
    change(&freed).map_err(|error| match freed.put_back() {
        Ok(()) => error,
        Err(why) => error.hint(format!(
            "Docker's stopped containers may get other addresses: {why}"
        )),
    })
}

impl Freed<'_> {
    /// Frees the addresses of these networks that would be lost, if stopped containers have them all. The
    /// registry refuses to lose any others.
    ///
    /// # Errors
    /// A conflict if a container of Docker's runs with one.
    pub(super) fn make_way(
        &self,
        names: &[&NetworkName],
        is_lost: impl Fn(IpAddr) -> bool,
    ) -> Result<()> {
        let registry = self.ctx.registry()?;
        let (mut kept, mut has_others) = (Vec::new(), false);
        for name in names {
            let taken = registry.taken(Some(name))?.into_iter();
            for (name, ip, held) in taken.filter(|(_, ip, _)| is_lost(*ip)) {
                let note = held.note.unwrap_or_default();
                match Note::from(note.as_str()) {
                    Note::Docker(host, holder) if holder.uses => {
                        let other = Some(host).filter(|host| *host != self.ctx.host);
                        let error = runs(&name, ip, (&holder, other));
                        return Err(registry.hint_at_absent(&name, error));
                    }
                    Note::Docker(..) if held.owner.is_none() => kept.push((name, ip, note)),
                    _ => has_others = true,
                }
            }
        }
        for (name, ip, note) in kept.into_iter().filter(|_| !has_others) {
            if registry.free_noted(&name, ip, &note)? {
                self.all.borrow_mut().push((name, ip, note));
            }
        }
        Ok(())
    }

    fn put_back(self) -> Result<()> {
        let all = self.all.into_inner();
        if all.is_empty() {
            return Ok(());
        }
        let ctx = self.ctx.uninterruptible();
        let registry = ctx.registry()?;
        for (name, ip, note) in all {
            // The network may not have come back.
            let spec = registry.network(&name)?;
            if spec.is_some_and(|spec| spec.subnets.iter().any(|one| one.contains(ip))) {
                registry.add_reservation(&name, ip, Some(&note))?;
            }
        }
        Ok(())
    }
}

fn runs(network: &NetworkName, ip: IpAddr, (holder, host): (&Holder, Option<&str>)) -> Error {
    let place = host.map(|host| format!(" on host `{}`", shown(host)));
    let place = place.unwrap_or_default();
    let who = match holder.name.as_str() {
        "" => "a container of Docker's".into(),
        name => format!("Docker's container `{}`", shown(name)),
    };
    Error::conflict(format!(
        "{who} runs with {ip} in network `{network}`{place}"
    ))
    .hint(format!(
        "stop or disconnect the containers of `docker ps --filter network={network}`{place}"
    ))
}
