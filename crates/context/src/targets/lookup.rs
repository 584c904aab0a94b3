//! Finds a target: its engine, its namespace, and the name under which it is recorded.

use std::path::Path;
use std::time::Duration;

use crate::Context;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::EngineClient;
use netpipe_lookup::target::canonicalize_netns_path;
use netpipe_lookup::{ContainerWaitOptions, ResolvedTarget};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{HOST_KEYWORD, HOST_NETNS_PATH, IfName, Target, TargetArg};

impl Context {
    /// The record's engine if it is listening, and otherwise this command's.
    pub fn connect_engine_for_record(&self, record: &AttachmentRecord) -> Result<EngineClient> {
        let own = self.connect_engine();
        let is_own = |made: &&str| own.as_ref().is_ok_and(|own| own.is_at_socket(made));
        // A hook can only read its own engine's files, which either describe the container or prove
        // nothing.
        let made = record.engine.as_deref();
        let made = made.filter(|made| !self.origin.blocks_engine_api() && !is_own(made));
        match made.map(|made| EngineClient::from_url(Some(made))) {
            Some(Ok(made)) if made.is_listening(&self.interrupt) => Ok(made),
            _ => own,
        }
    }

    /// The path at which this process reaches a recorded engine.
    pub fn resolve_engine_socket(&self, recorded: &str) -> String {
        match (!Path::new(recorded).exists()).then(|| self.connect_engine()) {
            Some(Ok(own)) if own.is_at_socket(recorded) => own.canonical_socket_path(),
            _ => recorded.into(),
        }
    }

    pub fn connect_engine(&self) -> Result<EngineClient> {
        let url = self.engine.as_deref();
        match self.origin.starting_container() {
            Some(starting) => EngineClient::for_starting_container(starting, url),
            None => EngineClient::from_url(url),
        }
    }

    /// The target that the user means. If `host` is a container beside the member, a warning says so.
    pub fn resolve_target_arg(&self, arg: &TargetArg) -> Result<Target> {
        if *arg == TargetArg::HostWord {
            if !self.has_container_named_host()? {
                return Ok(Target::Host);
            }
            if self.registry()?.target_has_attachments(&Target::Host)? {
                self.warn_container_named_host();
            }
        }
        let target = self.resolve_compose_service(&arg.clone().into_target_as_container())?;
        let is_own = target.to_stored_text().strip_prefix("host@") == Some(&self.host);
        Ok(if is_own { Target::Host } else { target })
    }

    pub fn warn_container_named_host(&self) {
        self.warn_once(format!(
            "`host` means the container of that name; for this host itself, write `{HOST_NETNS_PATH}`"
        ));
    }

    /// Whether the records or the engine have a container named `host`.
    pub fn has_container_named_host(&self) -> Result<bool> {
        let registry = self.registry()?;
        if registry.target_has_attachments(&TargetArg::HostWord.into_target_as_container())? {
            return Ok(true);
        }
        let engine = self.connect_engine().ok();
        let Some(mut engine) = engine.filter(|it| Path::new(&it.canonical_socket_path()).exists())
        else {
            return Ok(false);
        };
        match engine.find_container(HOST_KEYWORD, &self.interrupt) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            // The member must stay manageable while the engine is down.
            Err(error)
                if error.kind() == ErrorKind::Unreachable
                    && registry.target_has_attachments(&Target::Host)? =>
            {
                Ok(false)
            }
            Err(error) => Err(error
                .with_prefix("cannot determine whether a container is named `host`")
                .with_hint(format!("for this host itself, write `{HOST_NETNS_PATH}`"))),
        }
    }

    /// Finds a target's namespace, and waits for the target for at most `patience`.
    pub fn resolve_target(
        &self,
        target: &Target,
        patience: Option<Duration>,
    ) -> Result<ResolvedTarget> {
        let wait = ContainerWaitOptions {
            patience,
            interrupt: self.interrupt.clone(),
        };
        if let Some(call) = self
            .origin
            .driver_call()
            .filter(|call| call.target == *target)
        {
            return match &call.sandbox {
                Some(sandbox) => ResolvedTarget::from_sandbox(target, sandbox, &wait),
                None => ResolvedTarget::in_host_netns(target),
            };
        }
        let found = ResolvedTarget::resolve(target, &|| self.connect_engine(), &wait, &|| {
            self.records.preopen_embedded_store();
        });
        match found {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable) => {
                let sandbox = self.find_recorded_sandbox(target).ok_or(error)?;
                ResolvedTarget::from_sandbox(target, &sandbox, &wait)
            }
            found => found,
        }
    }

    /// The recorded namespace of a container that no engine here knows.
    fn find_recorded_sandbox(&self, target: &Target) -> Option<Target> {
        if !self.records.store_exists() || !matches!(target, Target::Container(_)) {
            return None;
        }
        let records = self
            .registry()
            .and_then(|all| all.attachments_of_target(target));
        records.ok()?.into_iter().find_map(|record| record.sandbox)
    }

    /// The name under which a target is recorded: its own, or that of the container with this id,
    /// id prefix or new name. The target need not exist any more.
    pub fn recorded_target_name(&self, target: &Target) -> Result<Target> {
        let Target::Container(text) = target else {
            return Ok(canonicalize_netns_path(target));
        };
        if self.registry()?.target_has_attachments(target)? {
            return Ok(target.clone());
        }
        if text.len() >= 4
            && let Some(found) = self.find_target_by_container_id(text)?
        {
            return Ok(found);
        }
        let known = self
            .connect_engine()
            .and_then(|mut engine| engine.find_container(text, &self.interrupt));
        Ok(match known {
            Ok(container) => self.find_target_by_container_id(&container.id)?,
            Err(_) => None,
        }
        .unwrap_or_else(|| target.clone()))
    }

    pub fn recorded_name_of_resolved(&self, resolved_target: &ResolvedTarget) -> Result<Target> {
        let unnamed = || {
            Ok::<_, Error>(
                !self
                    .registry()?
                    .target_has_attachments(&resolved_target.target)?,
            )
        };
        Ok(match &resolved_target.container {
            Some(id) if unnamed()? => self.find_target_by_container_id(id)?,
            _ => None,
        }
        .unwrap_or_else(|| resolved_target.target.clone()))
    }

    /// The name under which the container of that id or id prefix is recorded.
    fn find_target_by_container_id(&self, prefix: &str) -> Result<Option<Target>> {
        let mut found: Option<AttachmentRecord> = None;
        for record in self
            .registry()?
            .find_attachments(&[AttachmentFilter::ContainerId(prefix)])?
        {
            let other = found.as_ref();
            if other.is_some_and(|other| other.container != record.container) {
                return Err(Error::usage(format!(
                    "`{prefix}` matches the ids of several containers"
                ))
                .with_hint("specify a longer prefix, or a name"));
            }
            found = Some(record);
        }
        Ok(found.map(|record| record.owner.target))
    }

    /// The record owner for a target's interface on this host.
    pub fn attachment_id(&self, target: &Target, ifname: &IfName) -> AttachmentId {
        AttachmentId {
            host: self.host.clone(),
            target: target.clone(),
            ifname: ifname.clone(),
        }
    }
}
