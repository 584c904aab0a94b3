//! `netpipe fabric add`: checks all hosts, and then installs and joins them one at a time.

use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;

use super::baseline::Baseline;
use super::destination::{self, Destination};
use super::monitor::{FabricMonitor, MARGIN, STEADY};
use super::programs::Method;
use super::protocol::Request;
use super::release::{Releases, VERSION};
use super::session::Session;
use super::{Action, checks, paths};
use netpipe_base::{Error, Result, now};
use netpipe_context::{Context, HostOptions, agent};
use netpipe_fabric::{Admin, Requirements, Token};
use netpipe_host::setup::systemd;
use netpipe_observe::health;
use netpipe_registry::fabric::Hosts;
use netpipe_spec::{Transport, listed, shown};
use netpipe_sys::patience::tell;
use netpipe_sys::signal::Interrupt;

/// The lifetime of a token in seconds. It includes the installation of the programs.
const TOKEN_LIFETIME: u64 = 600;

/// How long to wait for packets to reach a new host, or for the store after a change of its voters.
const TIMEOUT: Duration = Duration::from_secs(45);

const ACTION: &str = "add a host";

pub struct Add<'a> {
    pub options: &'a HostOptions,
    pub destinations: &'a [Destination],
    pub releases: &'a Releases,
    pub advertise: Option<IpAddr>,
    pub transport: Option<Transport>,
    pub interrupt: &'a Interrupt,
}

/// The changes that remain, also after a failure.
#[derive(Debug, Default, Serialize)]
pub struct AddReport {
    /// Whether the fabric was created.
    pub created: bool,
    pub hosts: Vec<Added>,
}

#[derive(Debug, Serialize)]
pub struct Added {
    pub host: String,
    pub destination: String,
    pub address: IpAddr,
    pub version: String,
    pub action: Action,
}

/// A host that has passed the checks. It has no method if it is in the fabric already.
type Checked = (Session, Option<Method>);

fn cannot(destination: &Destination) -> impl Fn(Error) -> Error {
    move |error| error.while_doing(&format!("cannot add `{destination}`"))
}

fn warn(ctx: &Context) {
    for text in ctx.warnings() {
        tell(&format!("warning: this host: {text}"));
    }
}

impl Add<'_> {
    fn monitor(&self) -> FabricMonitor<'_> {
        let (options, interrupt) = (self.options, self.interrupt);
        FabricMonitor { options, interrupt }
    }

    pub fn run(&self, report: &mut AddReport) -> Result<()> {
        let checked = self.check();
        let (hosts, requirements) = checked.map_err(|it| it.hint("no host was changed"))?;
        let mut baseline = None;
        let done = self
            .create_fabric(&requirements, &mut baseline)
            .and_then(|()| {
                for (destination, (session, method)) in self.destinations.iter().zip(hosts) {
                    let added = self.add(destination, session, method);
                    report.hosts.push(added.map_err(cannot(destination))?);
                }
                Ok(())
            });
        let Err(mut error) = done else {
            report.created = baseline.is_some();
            if report.hosts.iter().any(|it| it.action == Action::Added) {
                self.warn_of_faults();
            }
            return Ok(());
        };
        if report.hosts.is_empty() {
            return Err(match baseline {
                Some(baseline) => self.remove_fabric(&baseline, error),
                None => error,
            });
        }
        report.created = baseline.is_some();
        let added = report.hosts.iter().filter(|it| it.action == Action::Added);
        let added = listed(added.map(|it| shown(&it.host)));
        if !added.is_empty() {
            error = error.hint(format!("added: {added}"));
        }
        let rest = listed(&self.destinations[report.hosts.len()..]);
        Err(error.hint(format!(
            "not added: {rest}; run the same command again to continue"
        )))
    }

    /// Checks this host and all others. Nothing changes but their temporary directories.
    fn check(&self) -> Result<(Vec<Checked>, Requirements)> {
        let ctx = self.monitor().context()?;
        let existing = match &ctx.membership {
            Some(own) => Some(Admin::for_command(&ctx, ACTION).map(|_| Requirements::of(own))?),
            None => None,
        };
        if let Some(has) = existing.as_ref().map(Requirements::transport)
            && self.transport.is_some_and(|asked| asked != has)
        {
            let why = format!("the fabric uses {has}, and its transport cannot be changed");
            return Err(Error::conflict(why).hint("leave --transport out"));
        }
        let will_have_agent = existing.is_none() && systemd::runs();
        if !will_have_agent && agent::process(&ctx.state_dir).is_none() {
            return Err(Error::failed("no agent runs on this host, so no packets would reach a new host")
                .hint("run `systemctl start netpipe-agent`; without systemd, keep `netpipe agent` running"));
        }
        let (known, mut hosts) = (self.monitor().known()?, Vec::<Checked>::new());
        for destination in self.destinations {
            let check = || {
                let label = destination.to_string();
                let session =
                    Session::open(&label, Some(destination), self.releases, self.interrupt)?;
                let earlier = Vec::from_iter(hosts.iter().map(|(it, _)| (&*it.label, &it.facts)));
                let must_join = known.must_join(&session.facts, &earlier)?;
                let method = must_join.then(|| checks::method(&session.facts, session.is_package));
                let method = method.transpose()?;
                Ok((session, method))
            };
            let host = check().map_err(cannot(destination))?;
            hosts.push(host);
        }
        let (mut requirements, _listener) = match existing {
            Some(requirements) => (requirements, None),
            None => {
                let first = self
                    .advertise
                    .or(hosts.first().and_then(|(it, _)| it.server));
                let planned = Requirements::plan(&ctx, first, self.transport);
                warn(&ctx);
                let explain = |it: Error| it.while_doing("cannot create a fabric on this host");
                let (requirements, listener) = planned.map_err(explain)?;
                (requirements, Some(listener))
            }
        };
        // A removed host has passed these checks before, and still holds the fabric's ports.
        let new = hosts.iter_mut().filter_map(|(it, method)| {
            (method.is_some() && it.facts.fabric.is_none()).then_some(it)
        });
        paths::check(&ctx, &mut requirements, new.collect(), self.advertise)?;
        Ok((hosts, requirements))
    }

    /// Creates a fabric if this host is in none. `baseline` then gets the host's earlier state.
    fn create_fabric(
        &self,
        requirements: &Requirements,
        baseline: &mut Option<Baseline>,
    ) -> Result<()> {
        if self.monitor().context()?.membership.is_some() {
            return Ok(());
        }
        tell("creating a fabric on this host");
        *baseline = Some(Baseline::take(self.options)?);
        let entered = requirements.create(self.options, self.interrupt)?;
        // Another command may have been faster.
        baseline.take_if(|_| !entered.is_new);
        warn(&entered.ctx);
        Ok(())
    }

    fn add(
        &self,
        destination: &Destination,
        mut session: Session,
        method: Option<Method>,
    ) -> Result<Added> {
        self.interrupt.check()?;
        let name = session.facts.name.clone();
        let (address, version, action) = match method {
            Some(method) => (
                self.join(&mut session, method)?,
                VERSION.into(),
                Action::Added,
            ),
            None => {
                let address = self.monitor().wait(TIMEOUT, Duration::ZERO, |ctx| {
                    let found = Hosts::read(ctx.records.kv()?)?.0.remove(&name);
                    let gone = || Error::failed("it has just left the fabric");
                    found.map(|(_, vtep)| vtep.address).ok_or_else(gone)
                })?;
                let version = session.facts.installed.take().map(|it| it.version);
                (address, version.unwrap_or_default(), Action::Unchanged)
            }
        };
        let save = |it: HostOptions| destination::save(&it.directory(), &name, destination);
        if let Err(error) = self.options.completed().and_then(save) {
            tell(&format!("warning: {error}"));
        }
        Ok(Added {
            host: name,
            destination: destination.to_string(),
            address,
            version,
            action,
        })
    }

    /// Returns the host's address in the fabric.
    fn join(&self, session: &mut Session, method: Method) -> Result<IpAddr> {
        let (monitor, name) = (self.monitor(), session.facts.name.clone());
        // The previous host's join may still be changing the voters.
        let _ = monitor.settled();
        let token = monitor.wait(TIMEOUT, Duration::ZERO, |ctx| {
            Admin::for_command(ctx, ACTION)?.token(TOKEN_LIFETIME, Some(1))
        })?;
        let request = Request::Install {
            method,
            token: Some(token.to_string()),
            advertise: self.advertise,
            patience: TIMEOUT + MARGIN,
        };
        let joined = session.ask(&request).and_then(|()| {
            tell(&format!("{}: checking that packets pass", session.label));
            monitor.await_joined(&name, TIMEOUT)
        });
        let error = match joined {
            Ok(address) => return session.commit().map(|()| address),
            Err(error) => error,
        };
        let undone = format!("`{}` was left as it was", session.label);
        let error = session.undo(error, &undone);
        Err(match self.withdraw(&token, &name) {
            Ok(()) => error,
            Err(why) => error.hint(format!(
                "the fabric may still list the host ({why}); to remove it: netpipe host del {} --force",
                shown(&name)
            )),
        })
    }

    /// Revokes a token, and removes the host that has used it, unless that host has left.
    fn withdraw(&self, token: &Token, name: &str) -> Result<()> {
        let (options, interrupt) = (self.options, &Interrupt::default());
        FabricMonitor { options, interrupt }.wait(TIMEOUT, Duration::ZERO, |ctx| {
            let admin = Admin::for_command(ctx, ACTION)?;
            if admin.tokens()?.iter().any(|(id, _)| *id == token.id()) {
                return admin.revoke_token(token.id());
            }
            if now() <= token.expires && Hosts::read(ctx.records.kv()?)?.0.contains_key(name) {
                admin.expel(ctx, name)?;
            }
            Ok(())
        })
    }

    /// Removes the fabric that this command has created, unless it has another host by now.
    fn remove_fabric(&self, baseline: &Baseline, error: Error) -> Error {
        self.interrupt.clear();
        if !self.monitor().known().is_ok_and(|it| it.hosts.len() <= 1) {
            return error.hint("this host stays in the new fabric; see `netpipe fabric status`");
        }
        tell("removing the new fabric from this host");
        error.hint(match baseline.restore(|| Ok(())) {
            Ok(()) => "this host was left as it was, in no fabric".into(),
            Err(why) => format!("not all changes on this host were undone: {why}"),
        })
    }

    fn warn_of_faults(&self) {
        tell("waiting until the fabric is ready");
        let monitor = self.monitor();
        if let Ok(ctx) = monitor.calm(STEADY).and_then(|_| monitor.context()) {
            for text in health::Health::warnings(&ctx) {
                tell(&format!("warning: {text}"));
            }
        }
    }
}
