//! `netpipe fabric upgrade`: checks all hosts, and then upgrades them one at a time, this host last.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;

use super::destination::{self, Destination};
use super::monitor::{FabricMonitor, MARGIN, error_of};
use super::programs::Method;
use super::protocol::Request;
use super::release::Releases;
use super::session::Session;
use super::{Action, checks};
use netpipe_base::{Error, Result};
use netpipe_context::HostOptions;
use netpipe_registry::host;
use netpipe_spec::{listed, shown};
use netpipe_sys::patience::tell;
use netpipe_sys::signal::Interrupt;

pub struct Upgrade<'a> {
    pub options: &'a HostOptions,
    pub releases: &'a Releases,
    /// The destinations of `--ssh`, by host name.
    pub destinations: &'a BTreeMap<String, Destination>,
    pub user: Option<&'a str>,
    /// How long each host may take to become healthy.
    pub timeout: Duration,
    pub interrupt: &'a Interrupt,
}

#[derive(Debug, Serialize)]
pub struct Upgraded {
    pub host: String,
    /// The version that its agent had.
    pub from: String,
    pub action: Action,
}

/// A host that has passed the checks.
struct Checked {
    session: Session,
    method: Method,
    from: String,
}

fn cannot(name: &str) -> impl Fn(Error) -> Error {
    move |error| error.while_doing(&format!("cannot upgrade `{}`", shown(name)))
}

/// The destination of a host: the given one, else the saved one, else its address. `user` applies unless the given
/// destination has a user.
fn choose(
    given: Option<&Destination>,
    saved: Option<&Destination>,
    address: Option<IpAddr>,
    user: Option<&str>,
) -> Result<Option<Destination>> {
    let found = given.or(saved).cloned().or(address.map(Into::into));
    match user.filter(|_| !given.is_some_and(Destination::has_user)) {
        Some(user) => found.map(|it| it.with_user(user)).transpose(),
        None => Ok(found),
    }
}

impl Upgrade<'_> {
    fn monitor(&self) -> FabricMonitor<'_> {
        let (options, interrupt) = (self.options, self.interrupt);
        FabricMonitor { options, interrupt }
    }

    /// `report` gets the hosts that are done, also if a later one fails.
    pub fn run(&self, report: &mut Vec<Upgraded>) -> Result<()> {
        if self.monitor().context()?.membership.is_none() {
            return Err(netpipe_fabric::no_fabric());
        }
        let hosts = self.check().map_err(|it| it.hint("no host was changed"))?;
        let names = Vec::from_iter(hosts.iter().map(|it| it.session.facts.name.clone()));
        for (name, host) in names.iter().zip(hosts) {
            match self.upgrade(name, host).map_err(cannot(name)) {
                Ok(upgraded) => report.push(upgraded),
                Err(mut error) => {
                    let (done, rest) = names.split_at(report.len());
                    let list = |names: &[String]| listed(names.iter().map(|name| shown(name)));
                    if !done.is_empty() {
                        error = error.hint(format!("upgraded: {}", list(done)));
                    }
                    return Err(error.hint(format!("not upgraded: {}", list(rest))).hint(
                        "see `journalctl -u netpipe-agent` on that host, and run the same command again to continue",
                    ));
                }
            }
        }
        Ok(())
    }

    /// The hosts of a healthy fabric in the order of the upgrade. This host has no destination.
    fn destinations(&self) -> Result<Vec<(String, Option<Destination>)>> {
        let mut status = self.monitor().calm(Duration::ZERO)?;
        if let Some(fault) = status.faults.first() {
            let error = error_of(fault).while_doing("the fabric has a fault");
            return Err(
                error.hint("an upgrade needs a healthy fabric; see `netpipe fabric status`")
            );
        }
        let is_known = |name: &&String| status.hosts.iter().any(|host| host.name == **name);
        if let Some(name) = self.destinations.keys().find(|name| !is_known(name)) {
            let why = format!(
                "--ssh specifies `{}`, which is not a host of the fabric",
                shown(name)
            );
            return Err(Error::not_found(why).hint("see `netpipe fabric status`"));
        }
        let saved = destination::saved(&self.options.completed()?.directory());
        status.hosts.sort_by_key(|host| host.this_host);
        let all = status.hosts.into_iter().map(|host| {
            if host.this_host {
                return Ok((host.name, None));
            }
            // The address of a host behind NAT is its router's.
            let (name, address) = (&host.name, (!host.behind_nat).then_some(host.address));
            let given = self.destinations.get(name);
            match choose(given, saved.get(name), address, self.user)? {
                None => Err(cannot(name)(Error::usage("it is behind NAT")).hint(format!(
                    "specify its destination: --ssh {}=USER@HOST",
                    shown(name)
                ))),
                found => Ok((host.name, found)),
            }
        });
        all.collect()
    }

    fn check(&self) -> Result<Vec<Checked>> {
        let (all, known) = (self.destinations()?, self.monitor().known()?);
        let agents = host::agents(self.monitor().context()?.records.kv()?)?;
        for (name, agent) in &agents {
            checks::refuse_downgrade(&agent.release).map_err(cannot(name))?;
        }
        let check = |name: &str, destination: Option<&Destination>| {
            let opened = Session::open(&shown(name), destination, self.releases, self.interrupt);
            let session = opened.map_err(|error| match destination {
                Some(tried) if error.kind() == netpipe_base::Kind::Unreachable => error.hint(
                    format!("the destination was `{tried}`; --user and --ssh specify another one"),
                ),
                _ => error,
            })?;
            known.require_host(name, &session.facts)?;
            Ok(Checked {
                method: checks::method(&session.facts, session.is_package)?,
                from: agents
                    .get(name)
                    .map(|it| it.release.clone())
                    .unwrap_or_default(),
                session,
            })
        };
        let all = all.iter();
        all.map(|(name, it)| check(name, it.as_ref()).map_err(cannot(name)))
            .collect()
    }

    fn upgrade(&self, name: &str, host: Checked) -> Result<Upgraded> {
        let Checked {
            mut session,
            method,
            from,
        } = host;
        self.interrupt.check()?;
        let outcome = |action| Upgraded {
            host: name.into(),
            from: from.clone(),
            action,
        };
        let keeps_programs = matches!(method, Method::Keep(_));
        if keeps_programs && (session.facts.installed.as_ref()).is_some_and(|it| it.is_running) {
            return Ok(outcome(Action::Unchanged));
        }
        let request = Request::Install {
            method,
            token: None,
            advertise: None,
            patience: self.timeout + MARGIN,
        };
        let healthy = session.ask(&request).and_then(|()| {
            tell(&format!(
                "{}: waiting until the host is healthy",
                session.label
            ));
            let known = &session.facts.problems;
            self.monitor().await_upgraded(name, known, self.timeout)
        });
        let Err(error) = healthy else {
            return session.commit().map(|()| outcome(Action::Upgraded));
        };
        let undone = if keeps_programs {
            "keeps the new programs, because they were installed before this command"
        } else {
            "has its earlier programs again"
        };
        Err(session.undo(error, &format!("`{}` {undone}", shown(name))))
    }
}

#[cfg(test)]
mod tests {
    use super::choose;

    #[test]
    fn the_most_specific_destination_and_user_are_used() {
        for (given, saved, user, expected) in [
            (Some("a@given"), Some("b@saved"), Some("c"), "a@given"),
            (Some("given"), None, Some("c"), "c@given"),
            (None, Some("b@saved"), None, "b@saved"),
            (None, Some("b@saved"), Some("c"), "c@saved"),
            (None, None, Some("c"), "c@192.0.2.1"),
        ] {
            let [given, saved] = [given, saved].map(|it| it.map(|text| text.parse().unwrap()));
            let found = choose(
                given.as_ref(),
                saved.as_ref(),
                "192.0.2.1".parse().ok(),
                user,
            );
            assert_eq!(found.unwrap().unwrap().to_string(), expected);
        }
        assert_eq!(choose(None, None, None, Some("c")).unwrap(), None);
    }
}
