//! Turns the name that a user has typed into a network namespace, and into the name under which it
//! is recorded. Start at `Context::resolve_target`.
//!
//! Some containers are known only from a call in which an engine passed a namespace path or a PID.
//! That value, the *sandbox*, is kept in the records and serves as a fallback. The records stay
//! under the name that the container had when it was attached, which is found through its ID.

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

const MIN_ID_PREFIX_LEN: usize = 4;

impl Context {
    /// Finds a target's namespace. Waits at most `timeout` for a container to start. If no engine
    /// knows the container, falls back on the namespace path or PID in its records.
    pub fn resolve_target(
        &self,
        target: &Target,
        timeout: Option<Duration>,
    ) -> Result<ResolvedTarget> {
        let wait = ContainerWaitOptions { timeout, interrupt: self.interrupt.clone() };

        // In a network driver call, use the namespace that the engine passed. If it passed none,
        // use the host's namespace: the link stays there for the engine to move.
        if let Some(call) = self.origin.as_network_driver_call()
            && call.target == *target
        {
            return match &call.sandbox {
                Some(sandbox) => {
                    ResolvedTarget::from_engine_netns_path_or_pid(target, sandbox, &wait)
                }
                None => ResolvedTarget::new_target_in_host_netns(target),
            };
        }

        let connect_engine = || self.connect_engine();
        // Open the store while the engine's reply is pending, so that the two delays overlap.
        let while_waiting = || self.records.preopen_embedded_store();
        match ResolvedTarget::resolve(target, &connect_engine, &wait, &while_waiting) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable) => {
                let sandbox = self.find_recorded_netns_path_or_pid(target).ok_or(error)?;
                ResolvedTarget::from_engine_netns_path_or_pid(target, &sandbox, &wait)
            }
            result => result,
        }
    }

    /// Returns the namespace path or PID that an engine passed for a container, from the
    /// container's records. Returns `None` also if the records cannot be read.
    fn find_recorded_netns_path_or_pid(&self, target: &Target) -> Option<Target> {
        if !self.records.store_exists() || !matches!(target, Target::Container(_)) {
            return None;
        }

        let registry = self.registry().ok()?;
        let records = registry.attachments_of_target(target).ok()?;
        records.into_iter().find_map(|record| record.sandbox)
    }

    /// Connects to the engine named in the record if that engine is listening, and otherwise to
    /// this command's engine.
    pub fn connect_engine_for_record(&self, record: &AttachmentRecord) -> Result<EngineClient> {
        let default_engine = self.connect_engine();
        let Some(socket) = record.engine.as_deref() else {
            return default_engine;
        };

        // A hook never switches engines: it can read only the files of the engine that runs it.
        let is_in_hook = self.origin.is_engine_api_blocked_by_hook();
        if is_in_hook {
            return default_engine;
        }

        let is_default_engine =
            default_engine.as_ref().is_ok_and(|engine| engine.is_at_socket(socket));
        if is_default_engine {
            return default_engine;
        }

        match EngineClient::from_url(Some(socket)) {
            Ok(engine) if engine.is_listening(&self.interrupt) => Ok(engine),
            _ => default_engine,
        }
    }

    /// Returns the socket path at which this process reaches a recorded engine.
    ///
    /// A record has the socket's path on the host. If netpipe runs in a container, that path may
    /// not exist, and this command's engine may be the same socket, mounted at another path.
    pub fn resolve_engine_socket(&self, recorded: &str) -> String {
        if Path::new(recorded).exists() {
            return recorded.into();
        }
        match self.connect_engine() {
            Ok(engine) if engine.is_at_socket(recorded) => engine.canonical_socket_path(),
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

    /// Resolves a `TARGET` argument. The word `host` means this host, unless a container has that
    /// name. In that case, warns if the host itself has attachments too.
    pub fn resolve_target_arg(&self, arg: &TargetArg) -> Result<Target> {
        let is_host_word = *arg == TargetArg::HostWord;
        if is_host_word && !self.has_container_named_host()? {
            return Ok(Target::Host);
        }
        if is_host_word && self.registry()?.target_has_attachments(&Target::Host)? {
            self.warn_container_named_host();
        }

        let target =
            self.resolve_compose_service(&arg.clone().into_target_with_host_as_container_name())?;
        // `host@NAME` is another way to write this host, if NAME is this host's name.
        let is_this_host = target.to_stored_text().strip_prefix("host@") == Some(&self.host);
        Ok(if is_this_host { Target::Host } else { target })
    }

    pub fn warn_container_named_host(&self) {
        self.warn_once(format!(
            "`host` means the container of that name; for this host itself, write \
             `{HOST_NETNS_PATH}`"
        ));
    }

    pub fn has_container_named_host(&self) -> Result<bool> {
        let registry = self.registry()?;
        if registry.target_has_attachments(
            &TargetArg::HostWord.into_target_with_host_as_container_name(),
        )? {
            return Ok(true);
        }

        // Without an engine, or without its socket, there is no container that could have the name.
        let Ok(mut engine) = self.connect_engine() else {
            return Ok(false);
        };
        if !Path::new(&engine.canonical_socket_path()).exists() {
            return Ok(false);
        }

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
    pub fn find_name_target_is_recorded_under(
        &self,
        resolved_target: &ResolvedTarget,
    ) -> Result<Target> {
        let target = &resolved_target.target;
        // No record has the container's current name, so the container may have been attached under
        // an earlier one.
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
        let mut records = self.registry()?.find_attachments(&filters)?;
        let Some(last) = records.pop() else {
            return Ok(None);
        };

        let is_one_container = records.iter().all(|record| record.container == last.container);
        if !is_one_container {
            return Err(Error::usage(format!("`{prefix}` matches the ids of several containers"))
                .with_hint("specify a longer prefix, or a name"));
        }
        Ok(Some(last.owner.target))
    }

    pub fn attachment_id(&self, target: &Target, ifname: &IfName) -> AttachmentId {
        AttachmentId { host: self.host.clone(), target: target.clone(), ifname: ifname.clone() }
    }
}
