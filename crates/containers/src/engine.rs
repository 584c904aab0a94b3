//! A blocking client for the Docker Engine API, which Podman's socket also serves. Ctrl-C
//! interrupts a request. netpipe reaches a container's network namespace through its process, so an
//! engine in a virtual machine, as with Docker Desktop, is refused.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bollard::models::SystemVersion;
use tokio::runtime::Runtime;

use crate::api::{EngineApiClient, EngineApiError, EngineApiResult, REQUEST_TIMEOUT, with_timeout};
use crate::container::Container;
use crate::engine_info::EngineInfo;
use crate::engine_socket;
use crate::events::wait_until_running;
use crate::list::{ListedContainer, select_names_of_service};
use crate::starting::StartingContainer;
use netpipe_base::{Error, Result, command};
use netpipe_spec::{EngineProgram, escape_and_truncate, find_similar_name};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::unix_socket::connect_with_deadline;
use netpipe_sys::{boot, wait_notice, watch};

/// The timeout for a request whose result is optional for the caller.
pub(super) const SHORT_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

const NO_CONTAINER: &str = "";

/// A client for one container engine. It connects only when a method needs to.
#[derive(Debug)]
pub struct EngineClient {
    pub(super) socket: PathBuf,
    client: Option<BlockingApiClient>,
    /// The container that the engine is currently starting, if any. While this is set,
    /// `find_container` reads the engine's files instead of using its API.
    starting: Option<Rc<StartingContainer>>,
}

impl EngineClient {
    /// Creates a client for the socket at `url`. With `None`, the socket is found as Docker's own
    /// tools would find it.
    pub fn from_url(url: Option<&str>) -> Result<Self> {
        Ok(Self { socket: engine_socket::find(url)?, client: None, starting: None })
    }

    pub fn for_starting_container(
        starting: &Rc<StartingContainer>,
        url: Option<&str>,
    ) -> Result<Self> {
        let starting = Some(Rc::clone(starting));
        Ok(Self { starting, ..Self::from_url(url)? })
    }

    pub fn is_listening(&self, interrupt: &Interrupt) -> bool {
        let connection =
            connect_with_deadline(&self.socket, Instant::now() + SHORT_REQUEST_TIMEOUT, interrupt);
        // The outer `Result` is about the wait for a connection, and the inner one about `connect`
        // itself.
        connection.is_ok_and(|stream| stream.is_ok())
    }

    /// Returns the directory with the engine's container files. It is known only while the engine
    /// is starting a container.
    pub fn containers_dir(&self) -> Option<PathBuf> {
        let starting = self.starting.as_ref()?;
        Some(starting.containers_dir().to_owned())
    }

    pub fn canonical_socket_path(&self) -> String {
        let canonical = self.socket.canonicalize();
        canonical.as_ref().unwrap_or(&self.socket).display().to_string()
    }

    /// Returns the host's path for the engine's socket, which is how netpipe's stored records refer
    /// to it.
    pub fn socket_path_on_host(&self) -> String {
        engine_socket::socket_path_on_host(&self.socket).display().to_string()
    }

    pub fn is_at_socket(&self, socket: &str) -> bool {
        engine_socket::is_same_socket(&self.socket, socket)
    }

    fn get_or_init_client(&mut self) -> Result<&mut BlockingApiClient> {
        let client = match self.client.take() {
            Some(client) => client,
            None => BlockingApiClient {
                runtime: watch::new_current_thread_runtime()?,
                api: EngineApiClient::new(&self.socket),
            },
        };
        Ok(self.client.insert(client))
    }

    /// Finds a container by name, id or id prefix.
    pub fn find_container(&mut self, name: &str, interrupt: &Interrupt) -> Result<Container> {
        self.find_container_with_side_task(name, interrupt, &|| ())
    }

    /// May run `side_task` while waiting for the engine's response.
    pub fn find_container_with_side_task(
        &mut self,
        name: &str,
        interrupt: &Interrupt,
        side_task: &dyn Fn(),
    ) -> Result<Container> {
        if let Some(starting) = &self.starting {
            return starting.find_container(name);
        }

        let engine = escape_and_truncate(&self.socket.to_string_lossy());
        let while_waiting = async {
            side_task();
            tokio::time::sleep(wait_notice::NOTICE_DELAY).await;
            wait_notice::print(&format!("waiting for the container engine at {engine}"));
        };

        let client = self.get_or_init_client()?;
        let response = client
            .block_on_request(interrupt, async |api| api.find_container(name, while_waiting).await);
        let result = match response {
            Ok(inspected) => Ok(inspected),
            Err(error) => Err(self.explain_lookup_failure(name, error, interrupt)?),
        };

        // After Ctrl-C, the error in `result` is a placeholder, so report the signal instead.
        interrupt.fail_if_interrupted()?;
        result.map(Container::from)
    }

    /// Builds the error for a failed lookup. May list the containers, to suggest which one was meant.
    fn explain_lookup_failure(
        &mut self,
        name: &str,
        error: EngineApiError,
        interrupt: &Interrupt,
    ) -> Result<Error> {
        // Check first whether the name is an id prefix that several containers share. Podman
        // reports that case with the same status as a missing container.
        if is_ambiguous_id_error(&error) {
            let candidates = self.get_or_init_client()?.describe_id_prefix_matches(name, interrupt);
            return Ok(ambiguous_id_error(name, &candidates));
        }
        if !error.is_not_found() {
            return Ok(self.explain_api_error(name, error));
        }

        let containers = self.get_or_init_client()?.list_all_containers(interrupt);
        let not_found = self.explain_api_error(name, error);
        let of_service = select_names_of_service(&containers, name);
        if !of_service.is_empty() {
            return Ok(not_found.replace_hints(format_compose_service_hint(&of_service)));
        }

        let names = containers.iter().map(|container| container.name.as_str());
        Ok(match find_similar_name(name, names) {
            Some(similar_name) => not_found
                .replace_hints(format!("did you mean `{}`?", escape_and_truncate(similar_name))),
            None => not_found,
        })
    }

    /// Lists all containers. Returns `None` if the engine does not respond promptly.
    pub fn try_list_containers(&mut self, interrupt: &Interrupt) -> Option<Vec<ListedContainer>> {
        self.get_or_init_client().ok()?.list_containers(&[], SHORT_REQUEST_TIMEOUT, interrupt)
    }

    /// Lists the containers whose `key`, either `id` or `name`, matches one of `values`. The engine
    /// also accepts partial matches. Returns `None` if the request fails, or a value has a
    /// character that no container name has.
    pub fn try_list_matching_containers(
        &mut self,
        key: &str,
        values: &[String],
        interrupt: &Interrupt,
    ) -> Option<Vec<ListedContainer>> {
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        if !values.iter().all(|value| value.chars().all(is_name_char)) {
            return None;
        }

        let values: Vec<_> = values.iter().map(String::as_str).collect();
        self.get_or_init_client().ok()?.list_containers(
            &[(key, &values)],
            SHORT_REQUEST_TIMEOUT,
            interrupt,
        )
    }

    /// Returns the names of all containers, or an empty list if the request fails.
    pub fn list_container_names(&mut self, interrupt: &Interrupt) -> Vec<String> {
        let containers = self
            .get_or_init_client()
            .map_or_default(|client| client.list_all_containers(interrupt));
        containers.into_iter().map(|container| container.name).collect()
    }

    /// Returns the engine's name and version, for display. Fails if the engine runs in a virtual
    /// machine.
    pub fn version(&mut self, interrupt: &Interrupt) -> Result<String> {
        let version = self.system_version(interrupt)?;
        self.require_engine_on_host_kernel(&version)?;
        let name = version.platform.unwrap_or_default().name;
        let number = version.version.unwrap_or_default();
        Ok(format!("{name} {number}").trim().to_owned())
    }

    pub fn query_program(&mut self, interrupt: &Interrupt) -> Result<EngineProgram> {
        let is_podman =
            self.run_request(NO_CONTAINER, interrupt, async |api| api.is_podman().await)?;
        Ok(if is_podman { EngineProgram::Podman } else { EngineProgram::Docker })
    }

    /// Queries the engine's `/info`, which includes the features (CDI, OCI runtimes) through which
    /// containers can request links from netpipe.
    pub fn query_info(&mut self, interrupt: &Interrupt) -> Result<EngineInfo> {
        self.run_request(NO_CONTAINER, interrupt, async |api| {
            let info =
                api.request_json_object_with_timeout(async |client| client.info().await).await?;
            let is_podman = api.is_podman().await?;
            Ok(EngineInfo { info, is_podman })
        })
    }

    /// Inspects the container with this id. Labels inherited from its image are removed, if the
    /// engine can report them.
    pub fn inspect_container(&mut self, id: &str, interrupt: &Interrupt) -> Result<Container> {
        let mut container = Container::from(
            self.run_request(id, interrupt, async |api| api.inspect_container(id).await)?,
        );
        // Ignore a failure to remove the image's labels. A caller that needs trustworthy labels
        // calls `remove_image_labels` again, and gets the error then.
        let _ = self.remove_image_labels(&mut container.labels, interrupt);
        Ok(container)
    }

    /// Returns whether the engine creates a container's process before connecting its networks, as
    /// Docker does since version 28. Returns `true` if the version is unknown.
    pub fn creates_process_before_networks(&mut self, interrupt: &Interrupt) -> Result<bool> {
        let major =
            self.run_request(NO_CONTAINER, interrupt, async |api| api.major_version().await)?;
        Ok(major.is_none_or(|major| major >= 28))
    }

    /// Returns whether the container with this id is running. The engine answers this even while it
    /// is starting or connecting the container.
    pub fn is_container_running(&mut self, container: &str, interrupt: &Interrupt) -> Result<bool> {
        let include_stopped = false;
        let running = self.run_request(container, interrupt, async |api| {
            api.list_containers(include_stopped, &[("id", &[container])]).await
        })?;
        Ok(!running.is_empty())
    }

    /// Runs an API request. `container_name` is used in error messages, and may be empty.
    pub(super) fn run_request<T>(
        &mut self,
        container_name: &str,
        interrupt: &Interrupt,
        request: impl AsyncFnOnce(&mut EngineApiClient) -> EngineApiResult<T>,
    ) -> Result<T> {
        let result = self.get_or_init_client()?.block_on_request(interrupt, request);
        interrupt.fail_if_interrupted()?;
        result.map_err(|error| self.explain_api_error(container_name, error))
    }

    fn system_version(&mut self, interrupt: &Interrupt) -> Result<SystemVersion> {
        self.run_request(NO_CONTAINER, interrupt, async |api| api.version().await.cloned())
    }

    /// Fails if the engine reports that it runs in a virtual machine. Its containers' PIDs would
    /// then refer to unrelated processes on this host.
    pub fn reject_engine_in_vm(&mut self, interrupt: &Interrupt) -> Result<()> {
        // An engine that is starting a container has called netpipe itself, so it runs on this
        // kernel.
        if self.starting.is_some() {
            return Ok(());
        }
        match self.system_version(interrupt) {
            Ok(version) => self.require_engine_on_host_kernel(&version),
            // An engine that does not tell its version gets the benefit of the doubt.
            Err(_) => interrupt.fail_if_interrupted(),
        }
    }

    fn require_engine_on_host_kernel(&self, version: &SystemVersion) -> Result<()> {
        let platform_name = version.platform.as_ref().map_or("", |platform| &platform.name);
        let is_same_kernel = match version.kernel_version.as_deref().unwrap_or_default() {
            "" => !platform_name.contains("Docker Desktop"),
            // If the engine reports a kernel release, compare that instead of looking for the name
            // "Docker Desktop". netpipe can work inside Docker Desktop's virtual machine, where the
            // engine has that name too.
            kernel => matches_host_kernel_release(kernel),
        };
        if is_same_kernel {
            return Ok(());
        }

        let socket = self.socket.display();
        let engine = if platform_name.is_empty() {
            format!("the engine at {socket}")
        } else {
            format!("`{}` at {socket}", escape_and_truncate(platform_name))
        };
        Err(Error::usage(format!(
            "{engine} runs in a virtual machine, where its containers are too"
        ))
        .with_hint(
            "run netpipe in that machine, or pass the socket of an engine on this host to \
             --engine",
        ))
    }

    pub fn wait_until_container_runs(
        &mut self,
        name: &str,
        timeout: Duration,
        interrupt: &Interrupt,
    ) -> Result<Container> {
        let result = self.run_request(name, interrupt, async |api| {
            let wait_result = tokio::time::timeout(timeout, wait_until_running(api, name)).await;
            // Turn a timeout into `Ok(None)`, so that it gets its own message below and is not
            // blamed on the engine.
            wait_result.ok().transpose()
        });
        match result? {
            Some(container) => Ok(container),
            None => Err(Error::failed(format!(
                "container `{name}` did not start within {} seconds",
                timeout.as_secs()
            ))
            .with_hint("start it, or wait longer with --wait=SECONDS")),
        }
    }

    fn explain_api_error(&self, name: &str, error: EngineApiError) -> Error {
        let socket = self.socket.display();
        match error {
            error if error.is_not_found() => {
                Error::not_found(format!("no such container: {}", escape_and_truncate(name)))
                    .with_hint(format!(
                        "the engine at {socket} does not know it; see `{}`",
                        command!(EngineProgram::from_socket_path(&socket.to_string()), "ps -a")
                    ))
            }
            EngineApiError::Refused { message, .. } => Error::unreachable(format!(
                "the engine refused `{}`: {}",
                escape_and_truncate(name),
                escape_and_truncate(&message)
            )),
            EngineApiError::NoResponse => engine_timeout_error(&self.socket),
            EngineApiError::Broken(cause) => {
                let error = Error::unreachable(format!("cannot connect to the engine at {socket}"))
                    .with_cause(cause);
                let hint = if error.to_string().contains("Permission denied") {
                    "run as root, or as a member of the socket's group"
                } else {
                    engine_down_hint(&self.socket)
                };
                error.with_hint(hint)
            }
        }
    }
}

#[derive(Debug)]
struct BlockingApiClient {
    runtime: Runtime,
    api: EngineApiClient,
}

impl BlockingApiClient {
    /// Runs a request until it completes or a signal arrives. After a signal, the returned error is
    /// a placeholder: callers get the real one from [`Interrupt::fail_if_interrupted`].
    fn block_on_request<T>(
        &mut self,
        interrupt: &Interrupt,
        request: impl AsyncFnOnce(&mut EngineApiClient) -> EngineApiResult<T>,
    ) -> EngineApiResult<T> {
        let Self { runtime, api } = self;
        runtime.block_on(async {
            tokio::select! {
                answer = request(api) => answer,
                () = wait_for_interrupt(interrupt) => Err(EngineApiError::NoResponse),
            }
        })
    }

    /// Lists all containers. Returns an empty list if the request fails.
    fn list_all_containers(&mut self, interrupt: &Interrupt) -> Vec<ListedContainer> {
        self.list_containers(&[], REQUEST_TIMEOUT, interrupt).unwrap_or_default()
    }

    /// Lists the containers that match `filters`, running or not. Returns `None` if the request
    /// fails.
    fn list_containers(
        &mut self,
        filters: &[(&str, &[&str])],
        timeout: Duration,
        interrupt: &Interrupt,
    ) -> Option<Vec<ListedContainer>> {
        let entries = self
            .block_on_request(interrupt, async |api| {
                with_timeout(timeout, api.list_all_containers(filters)).await
            })
            .ok()?;
        Some(entries.into_iter().filter_map(ListedContainer::from_list_entry).collect())
    }

    /// Describes each container whose id starts with `prefix`, by name and short id. Lists all
    /// containers, because Docker's id filter rejects an ambiguous prefix.
    fn describe_id_prefix_matches(&mut self, prefix: &str, interrupt: &Interrupt) -> Vec<String> {
        let mut descriptions: Vec<_> = self
            .list_all_containers(interrupt)
            .into_iter()
            .filter(|container| container.id.starts_with(prefix))
            .map(|ListedContainer { id, name, .. }| {
                let short_id: String = id.chars().take(12).collect();
                format!("`{}` ({})", escape_and_truncate(&name), escape_and_truncate(&short_id))
            })
            .collect();

        descriptions.sort();
        descriptions
    }
}

/// Returns whether the engine rejected an id prefix because it matches several containers. Docker
/// responds with 500 and `Multiple IDs found with provided prefix` (pkg/truncindex), Podman with
/// 404 and `more than one result for container ID` (libpod/sqlite_state.go, boltdb_state.go).
fn is_ambiguous_id_error(error: &EngineApiError) -> bool {
    let EngineApiError::Refused { message, .. } = error else {
        return false;
    };
    let message = message.to_ascii_lowercase();
    message.contains("multiple ids found") || message.contains("more than one result for container")
}

/// Builds the error for an id prefix that matches several containers. `candidates` describes them,
/// and is empty if they could not be listed.
fn ambiguous_id_error(prefix: &str, candidates: &[String]) -> Error {
    const MAX_SHOWN_MATCHES: usize = 8;
    let prefix = escape_and_truncate(prefix);
    let mut shown = candidates[..candidates.len().min(MAX_SHOWN_MATCHES)].join(", ");
    if candidates.len() > MAX_SHOWN_MATCHES {
        shown.push_str(", …");
    }

    let separator = if shown.is_empty() { "" } else { ": " };
    Error::usage(format!("`{prefix}` matches the ids of several containers{separator}{shown}"))
        .with_hint("specify a longer prefix, or a name")
}

/// Completes when a signal such as Ctrl-C arrives, or never if signals cannot be watched.
async fn wait_for_interrupt(interrupt: &Interrupt) {
    // The cloned socket is non-blocking like the original, as Tokio requires.
    if let Some(socket) = interrupt.wakeup_socket()
        && let Ok(stream) = socket.try_clone().and_then(tokio::net::UnixStream::from_std)
        && stream.readable().await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}

fn format_compose_service_hint(container_names: &[&str]) -> String {
    const MAX_NAMED_CONTAINERS: usize = 5;

    let names = container_names.iter().take(MAX_NAMED_CONTAINERS);
    let mut choices = Vec::from_iter(names.map(|name| format!("`{}`", escape_and_truncate(name))));
    if container_names.len() > MAX_NAMED_CONTAINERS {
        choices.push("another of its containers".into());
    }
    format!("that is a Compose service; did you mean {}?", choices.join(" or "))
}

fn engine_timeout_error(socket: &Path) -> Error {
    Error::unreachable(format!("the engine at {} did not respond", socket.display()))
        .with_hint(engine_down_hint(socket))
}

fn engine_down_hint(socket: &Path) -> &'static str {
    match EngineProgram::from_socket_path(&socket.to_string_lossy()) {
        EngineProgram::Docker => "is Docker running? Try `docker version`",
        EngineProgram::Podman => "is Podman's socket enabled? Try `systemctl start podman.socket`",
    }
}

/// Returns whether an engine that reports this kernel release may be running on this host's kernel.
fn matches_host_kernel_release(release: &str) -> bool {
    let host_release = boot::kernel_release();
    // An unknown (empty) host release counts as a match. Docker may report the same release in its
    // own format.
    host_release.is_empty()
        || release == host_release
        || release == kernel_release_to_docker_format(&host_release)
}

/// Formats a kernel release as Docker does, which appends `.0` to a release with only two numbers
/// (pkg/parsers/kernel).
fn kernel_release_to_docker_format(release: &str) -> String {
    let is_digit = |c: char| c.is_ascii_digit();
    let after_major = release.split_once('.').map_or("", |(_, rest)| rest);
    let rest = after_major.trim_start_matches(is_digit);
    let major_and_minor = &release[..release.len() - rest.len()];

    let has_third_number = rest.strip_prefix('.').is_some_and(|third| third.starts_with(is_digit));
    if has_third_number { release.to_owned() } else { format!("{major_and_minor}.0{rest}") }
}

#[cfg(test)]
mod tests {
    use super::kernel_release_to_docker_format;

    #[test]
    fn a_release_has_three_numbers_for_docker() {
        for (release, expected) in [
            ("6.1.0-18-amd64", "6.1.0-18-amd64"),
            ("6.10.14-linuxkit", "6.10.14-linuxkit"),
            ("6.12-rc1", "6.12.0-rc1"),
            ("6.12", "6.12.0"),
        ] {
            assert_eq!(kernel_release_to_docker_format(release), expected);
        }
    }
}
