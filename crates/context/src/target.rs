//! Finds a target: its engine, its namespace, and the name under which it is recorded.

use std::path::Path;
use std::time::Duration;

use crate::Context;
use netpipe_base::{Error, Kind, Result};
use netpipe_containers::Engine;
use netpipe_registry::query::Having;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_resolve::place::canonical;
use netpipe_resolve::{Place, Wait};
use netpipe_spec::{HOST_PATH, HOST_WORD, IfName, Target, TargetArg};

impl Context {
    /// The record's engine if it is listening, and otherwise this command's.
    pub fn engine_of(&self, record: &AttachmentRecord) -> Result<Engine> {
        let own = self.engine();
        let is_own = |made: &&str| own.as_ref().is_ok_and(|own| own.is_at(made));
        // A hook can only read its own engine's files, which either describe the container or prove
        // nothing.
        let made = record.engine.as_deref();
        let made = made.filter(|made| !self.origin.blocks_engine() && !is_own(made));
        match made.map(|made| Engine::connect(Some(made))) {
            Some(Ok(made)) if made.listens(&self.interrupt) => Ok(made),
            _ => own,
        }
    }

    /// The path at which this process reaches a recorded engine.
    pub fn engine_socket(&self, recorded: &str) -> String {
        match (!Path::new(recorded).exists()).then(|| self.engine()) {
            Some(Ok(own)) if own.is_at(recorded) => own.address(),
            _ => recorded.into(),
        }
    }

    pub fn engine(&self) -> Result<Engine> {
        let url = self.engine.as_deref();
        match self.origin.starting() {
            Some(starting) => Engine::of(starting, url),
            None => Engine::connect(url),
        }
    }

    /// The target that the user means. If `host` is a container beside the member, a warning says so.
    pub fn meant(&self, arg: &TargetArg) -> Result<Target> {
        if *arg == TargetArg::HostWord {
            if !self.has_container_named_host()? {
                return Ok(Target::Host);
            }
            if self.registry()?.knows(&Target::Host)? {
                self.warn_of_host_word();
            }
        }
        let target = self.resolve_service(&arg.clone().or_container())?;
        let is_own = target.stored().strip_prefix("host@") == Some(&self.host);
        Ok(if is_own { Target::Host } else { target })
    }

    pub fn warn_of_host_word(&self) {
        self.warn_once(format!(
            "`host` means the container of that name; for this host itself, write `{HOST_PATH}`"
        ));
    }

    /// Whether the records or the engine have a container named `host`.
    pub fn has_container_named_host(&self) -> Result<bool> {
        let registry = self.registry()?;
        if registry.knows(&TargetArg::HostWord.or_container())? {
            return Ok(true);
        }
        let engine = self.engine().ok();
        let Some(mut engine) = engine.filter(|it| Path::new(&it.address()).exists()) else {
            return Ok(false);
        };
        match engine.container(HOST_WORD, &self.interrupt) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == Kind::NotFound => Ok(false),
            // The member must stay manageable while the engine is down.
            Err(error) if error.kind() == Kind::Unreachable && registry.knows(&Target::Host)? => {
                Ok(false)
            }
            Err(error) => Err(error
                .while_doing("cannot determine whether a container is named `host`")
                .hint(format!("for this host itself, write `{HOST_PATH}`"))),
        }
    }

    /// Finds a target's namespace, and waits for the target for at most `patience`.
    pub fn place(&self, target: &Target, patience: Option<Duration>) -> Result<Place> {
        let wait = Wait {
            patience,
            interrupt: self.interrupt.clone(),
        };
        if let Some(call) = self.origin.call().filter(|call| call.target == *target) {
            return match &call.sandbox {
                Some(sandbox) => Place::in_sandbox(target, sandbox, &wait),
                None => Place::outside(target),
            };
        }
        let found = Place::find(target, &|| self.engine(), &wait, &|| {
            self.records.prefetch();
        });
        match found {
            Err(error) if matches!(error.kind(), Kind::NotFound | Kind::Unreachable) => {
                let sandbox = self.sandbox_of(target).ok_or(error)?;
                Place::in_sandbox(target, &sandbox, &wait)
            }
            found => found,
        }
    }

    /// The recorded namespace of a container that no engine here knows.
    fn sandbox_of(&self, target: &Target) -> Option<Target> {
        if !self.records.exist() || !matches!(target, Target::Container(_)) {
            return None;
        }
        let records = self.registry().and_then(|all| all.of_target(target));
        records.ok()?.into_iter().find_map(|record| record.sandbox)
    }

    /// The name under which a target is recorded: its own, or that of the container with this id,
    /// id prefix or new name. The target need not exist any more.
    pub fn recorded(&self, target: &Target) -> Result<Target> {
        let Target::Container(text) = target else {
            return Ok(canonical(target));
        };
        if self.registry()?.knows(target)? {
            return Ok(target.clone());
        }
        if text.len() >= 4
            && let Some(found) = self.recorded_id(text)?
        {
            return Ok(found);
        }
        let known = self
            .engine()
            .and_then(|mut engine| engine.container(text, &self.interrupt));
        Ok(match known {
            Ok(container) => self.recorded_id(&container.id)?,
            Err(_) => None,
        }
        .unwrap_or_else(|| target.clone()))
    }

    pub fn recorded_place(&self, place: &Place) -> Result<Target> {
        let unnamed = || Ok::<_, Error>(!self.registry()?.knows(&place.target)?);
        Ok(match &place.container {
            Some(id) if unnamed()? => self.recorded_id(id)?,
            _ => None,
        }
        .unwrap_or_else(|| place.target.clone()))
    }

    /// The name under which the container of that id or id prefix is recorded.
    fn recorded_id(&self, prefix: &str) -> Result<Option<Target>> {
        let mut found: Option<AttachmentRecord> = None;
        for record in self.registry()?.select(&[Having::ContainerId(prefix)])? {
            let other = found.as_ref();
            if other.is_some_and(|other| other.container != record.container) {
                return Err(Error::usage(format!(
                    "`{prefix}` matches the ids of several containers"
                ))
                .hint("specify a longer prefix, or a name"));
            }
            found = Some(record);
        }
        Ok(found.map(|record| record.owner.target))
    }

    /// The record owner for a target's interface on this host.
    pub fn owner(&self, target: &Target, ifname: &IfName) -> Owner {
        Owner {
            host: self.host.clone(),
            target: target.clone(),
            ifname: ifname.clone(),
        }
    }
}
