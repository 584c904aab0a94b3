//! Finds a *target*, the container, process or namespace that netpipe attaches to: its engine, its
//! namespace, and the name under which it is recorded. A *sandbox* is the namespace path or PID
//! that an engine passed for a container.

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

/// The shortest text that is looked up as a prefix of a recorded container ID.
const MIN_ID_PREFIX_LEN: usize = 4;

impl Context {
    /// Connects to the engine named in the record if that engine is listening, and otherwise to
    /// this command's engine.
    pub fn connect_engine_for_record(&self, record: &AttachmentRecord) -> Result<EngineClient> {
        let default_engine = self.connect_engine();
        let is_default_engine = |socket: &str| {
            default_engine
                .as_ref()
                .is_ok_and(|engine| engine.is_at_socket(socket))
        };

        // Switch to the record's engine if it is listening, but never in an OCI hook. A hook can
        // read only the files of the engine that runs it.
        if let Some(socket) = record.engine.as_deref()
            && !self.origin.blocks_engine_api()
            && !is_default_engine(socket)
            && let Ok(recorded_engine) = EngineClient::from_url(Some(socket))
            && recorded_engine.is_listening(&self.interrupt)
        {
            return Ok(recorded_engine);
        }
        default_engine
    }

    /// Returns the socket path at which this process reaches a recorded engine.
    pub fn resolve_engine_socket(&self, recorded: &str) -> String {
        if !Path::new(recorded).exists()
            && let Ok(engine) = self.connect_engine()
            && engine.is_at_socket(recorded)
        {
            return engine.canonical_socket_path();
        }
        recorded.into()
    }

    pub fn connect_engine(&self) -> Result<EngineClient> {
        let url = self.engine.as_deref();
        match self.origin.starting_container() {
            Some(starting) => EngineClient::for_starting_container(starting, url),
            None => EngineClient::from_url(url),
        }
    }

    /// Resolves a `TARGET` argument. The word `host` means this host, unless a container has that
    /// name. In that case, warns if the host itself has attachments too.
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
        let is_this_host = target.to_stored_text().strip_prefix("host@") == Some(&self.host);
        Ok(if is_this_host { Target::Host } else { target })
    }

    pub fn warn_container_named_host(&self) {
        self.warn_once(format!(
            "`host` means the container of that name; for this host itself, write \
             `{HOST_NETNS_PATH}`"
        ));
    }

    /// Returns whether the records or the engine have a container named `host`.
    pub fn has_container_named_host(&self) -> Result<bool> {
        let registry = self.registry()?;
        if registry.target_has_attachments(&TargetArg::HostWord.into_target_as_container())? {
            return Ok(true);
        }

        let engine = self.connect_engine().ok();
        let Some(mut engine) =
            engine.filter(|engine| Path::new(&engine.canonical_socket_path()).exists())
        else {
            return Ok(false);
        };

        match engine.find_container(HOST_KEYWORD, &self.interrupt) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            // If the engine is down and the host itself has attachments, assume that no container
            // is named `host`, so that those attachments stay manageable.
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

    /// Finds a target's namespace. Waits at most `timeout` for a container to start. If no engine
    /// knows the container, falls back on the namespace in its records.
    pub fn resolve_target(
        &self,
        target: &Target,
        timeout: Option<Duration>,
    ) -> Result<ResolvedTarget> {
        let wait = ContainerWaitOptions {
            timeout,
            interrupt: self.interrupt.clone(),
        };
        // In a network driver call, use the namespace that the engine passed. If it passed none,
        // use the host's namespace: the link stays there for the engine to move.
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

        let result = ResolvedTarget::resolve(target, &|| self.connect_engine(), &wait, &|| {
            self.records.preopen_embedded_store();
        });
        match result {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable) => {
                let sandbox = self.find_recorded_sandbox(target).ok_or(error)?;
                ResolvedTarget::from_sandbox(target, &sandbox, &wait)
            }
            result => result,
        }
    }

    /// Returns the recorded namespace of a container that no local engine knows.
    fn find_recorded_sandbox(&self, target: &Target) -> Option<Target> {
        if !self.records.store_exists() || !matches!(target, Target::Container(_)) {
            return None;
        }
        let records = self
            .registry()
            .and_then(|registry| registry.attachments_of_target(target));
        records.ok()?.into_iter().find_map(|record| record.sandbox)
    }

    /// Returns the name under which a target is recorded: its own name, or the recorded name of the
    /// container with this ID, ID prefix or new name. The target need not exist any more.
    pub fn recorded_target_name(&self, target: &Target) -> Result<Target> {
        let Target::Container(text) = target else {
            return Ok(canonicalize_netns_path(target));
        };

        if self.registry()?.target_has_attachments(target)? {
            return Ok(target.clone());
        }
        if text.len() >= MIN_ID_PREFIX_LEN
            && let Some(recorded) = self.find_target_by_container_id(text)?
        {
            return Ok(recorded);
        }

        // The container may have been renamed, so ask the engine for its ID.
        let lookup = self
            .connect_engine()
            .and_then(|mut engine| engine.find_container(text, &self.interrupt));
        if let Ok(container) = lookup
            && let Some(recorded) = self.find_target_by_container_id(&container.id)?
        {
            return Ok(recorded);
        }
        Ok(target.clone())
    }

    /// Returns the name under which a resolved target is recorded, which differs from its current
    /// name if its container was renamed.
    pub fn recorded_name_of_resolved(&self, resolved_target: &ResolvedTarget) -> Result<Target> {
        let target = &resolved_target.target;
        if let Some(id) = &resolved_target.container
            && !self.registry()?.target_has_attachments(target)?
            && let Some(recorded) = self.find_target_by_container_id(id)?
        {
            return Ok(recorded);
        }
        Ok(target.clone())
    }

    /// Returns the name under which the container with this ID or ID prefix is recorded. Fails if
    /// the prefix matches several containers.
    fn find_target_by_container_id(&self, prefix: &str) -> Result<Option<Target>> {
        let filters = [AttachmentFilter::ContainerId(prefix)];
        let mut matching: Option<AttachmentRecord> = None;
        for record in self.registry()?.find_attachments(&filters)? {
            let previous = matching.as_ref();
            if previous.is_some_and(|previous| previous.container != record.container) {
                return Err(Error::usage(format!(
                    "`{prefix}` matches the ids of several containers"
                ))
                .with_hint("specify a longer prefix, or a name"));
            }
            matching = Some(record);
        }
        Ok(matching.map(|record| record.owner.target))
    }

    /// Returns the ID of the attachment that a target's interface has on this host.
    pub fn attachment_id(&self, target: &Target, ifname: &IfName) -> AttachmentId {
        AttachmentId {
            host: self.host.clone(),
            target: target.clone(),
            ifname: ifname.clone(),
        }
    }
}
