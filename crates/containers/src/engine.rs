//! Containers, through the Docker Engine API (Podman's socket answers the same).

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bollard::models::SystemVersion;
use tokio::runtime::Runtime;

use crate::api::{EngineApiClient, EngineApiError, EngineApiResult, REQUEST_TIMEOUT, with_timeout};
use crate::container::Container;
use crate::engine_info::EngineInfo;
use crate::events::wait_until_running;
use crate::list::ListedContainer;
use crate::starting::StartingContainer;
use crate::{engine_socket, inspect};
use netpipe_base::{Error, Result};
use netpipe_spec::{escape_and_truncate, find_similar_name};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::unix_socket::connect_with_deadline;
use netpipe_sys::{boot, watch};

/// The deadline of a request whose answer the caller can do without.
pub(super) const SHORT_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct EngineClient {
    pub(super) socket: PathBuf,
    client: Option<BlockingApiClient>,
    /// The container that it is starting: until that has started, its files are read.
    starting: Option<Rc<StartingContainer>>,
}

#[derive(Debug)]
struct BlockingApiClient {
    runtime: Runtime,
    api: EngineApiClient,
}

impl BlockingApiClient {
    /// Runs a question until its answer, or until a signal arrives: then the error does not
    /// matter, for [`Interrupt::fail_if_interrupted`] has a better one.
    fn block_on_request<T>(
        &mut self,
        interrupt: &Interrupt,
        question: impl AsyncFnOnce(&mut EngineApiClient) -> EngineApiResult<T>,
    ) -> EngineApiResult<T> {
        let Self { runtime, api } = self;
        runtime.block_on(async {
            tokio::select! {
                answer = question(api) => answer,
                () = wait_for_interrupt(interrupt) => Err(EngineApiError::Silent),
            }
        })
    }

    /// All containers; none if the engine does not say.
    fn list_all_containers(&mut self, interrupt: &Interrupt) -> Vec<ListedContainer> {
        self.list_containers(&[], REQUEST_TIMEOUT, interrupt)
            .unwrap_or_default()
    }

    /// The containers that pass the filters, running or not.
    fn list_containers(
        &mut self,
        only: &[(&str, &[&str])],
        time: Duration,
        interrupt: &Interrupt,
    ) -> Option<Vec<ListedContainer>> {
        let all = self.block_on_request(interrupt, async |api| {
            with_timeout(time, api.list_all_containers(only)).await
        });
        let all = all.ok()?.into_iter();
        Some(all.filter_map(ListedContainer::from_list_entry).collect())
    }

    /// The containers whose ids start so, as people know them. All are listed, for Docker's own
    /// filter takes no prefix that is ambiguous.
    fn describe_id_prefix_matches(&mut self, prefix: &str, interrupt: &Interrupt) -> Vec<String> {
        let found = self.list_all_containers(interrupt).into_iter();
        let meant = found.filter(|one| one.id.starts_with(prefix));
        let named = meant.map(|ListedContainer { id, name, .. }| {
            let short: String = id.chars().take(12).collect();
            format!(
                "`{}` ({})",
                escape_and_truncate(&name),
                escape_and_truncate(&short)
            )
        });
        let mut all: Vec<_> = named.collect();
        all.sort();
        all
    }
}

/// Whether an engine refused an id prefix that several containers have. Docker answers with
/// 500 and `Multiple IDs found with provided prefix` (pkg/truncindex), Podman with 404 and
/// `more than one result for container ID` (libpod/sqlite_state.go, boltdb_state.go).
fn is_ambiguous_id_error(fault: &EngineApiError) -> bool {
    let EngineApiError::Refused { message, .. } = fault else {
        return false;
    };
    let message = message.to_ascii_lowercase();
    message.contains("multiple ids found") || message.contains("more than one result for container")
}

fn ambiguous_id_error(prefix: &str, candidates: &[String]) -> Error {
    const MAX_SHOWN_MATCHES: usize = 8;
    let prefix = escape_and_truncate(prefix);
    let mut named = candidates[..candidates.len().min(MAX_SHOWN_MATCHES)].join(", ");
    if candidates.len() > MAX_SHOWN_MATCHES {
        named.push_str(", …");
    }
    let of = if named.is_empty() { "" } else { ": " };
    Error::usage(format!(
        "`{prefix}` matches the ids of several containers{of}{named}"
    ))
    .with_hint("specify a longer prefix, or a name")
}

async fn wait_for_interrupt(interrupt: &Interrupt) {
    let stream = interrupt.wakeup_socket().map(UnixStream::try_clone);
    // The clone shares the original's being non-blocking, as tokio asks for.
    match stream.map(|stream| stream.and_then(tokio::net::UnixStream::from_std)) {
        Some(Ok(stream)) if stream.readable().await.is_ok() => {}
        _ => std::future::pending().await,
    }
}

pub(super) fn engine_timeout_error(socket: &Path) -> Error {
    Error::unreachable(format!("the engine at {} did not answer", socket.display()))
        .with_hint("see whether it runs: `docker version`")
}

impl EngineClient {
    pub fn from_url(url: Option<&str>) -> Result<Self> {
        Ok(Self {
            socket: engine_socket::find(url)?,
            client: None,
            starting: None,
        })
    }

    /// The engine at that address, which is starting a container.
    pub fn for_starting_container(
        starting: &Rc<StartingContainer>,
        url: Option<&str>,
    ) -> Result<Self> {
        let starting = Some(Rc::clone(starting));
        Ok(Self {
            starting,
            ..Self::from_url(url)?
        })
    }

    /// Whether something listens at its socket.
    pub fn is_listening(&self, interrupt: &Interrupt) -> bool {
        let there = connect_with_deadline(
            &self.socket,
            Instant::now() + SHORT_REQUEST_TIMEOUT,
            interrupt,
        );
        there.is_ok_and(|stream| stream.is_ok())
    }

    /// Where it describes its containers, if that is known.
    pub fn containers_dir(&self) -> Option<PathBuf> {
        let starting = self.starting.as_ref()?;
        Some(starting.containers_dir().to_owned())
    }

    /// Its socket, by the one path that leads there without links.
    pub fn canonical_socket_path(&self) -> String {
        let real = self.socket.canonicalize();
        real.as_ref().unwrap_or(&self.socket).display().to_string()
    }

    /// Its socket, as records name it.
    pub fn socket_path_on_host(&self) -> String {
        engine_socket::socket_path_on_host(&self.socket)
            .display()
            .to_string()
    }

    /// Whether it is the engine at this socket.
    pub fn is_at_socket(&self, socket: &str) -> bool {
        engine_socket::is_same_socket(&self.socket, socket)
    }

    fn get_or_init_client(&mut self) -> Result<&mut BlockingApiClient> {
        match &mut self.client {
            Some(client) => Ok(client),
            none => {
                let runtime = watch::new_current_thread_runtime()?;
                let api = EngineApiClient::new(&self.socket);
                Ok(none.insert(BlockingApiClient { runtime, api }))
            }
        }
    }

    /// The container of that name, id or id prefix.
    pub fn find_container(&mut self, name: &str, interrupt: &Interrupt) -> Result<Container> {
        self.find_container_with_side_task(name, interrupt, &|| ())
    }

    /// The same; the time that the engine takes is used for `meanwhile`.
    pub fn find_container_with_side_task(
        &mut self,
        name: &str,
        interrupt: &Interrupt,
        meanwhile: &dyn Fn(),
    ) -> Result<Container> {
        if let Some(starting) = &self.starting {
            return starting.find_container(name);
        }
        let asked = inspect::try_inspect_via_raw_http(
            &self.socket,
            name,
            REQUEST_TIMEOUT,
            interrupt,
            meanwhile,
        )?;
        if let Some(found) = asked {
            return Ok(found);
        }
        let client = self.get_or_init_client()?;
        let answer = match client
            .block_on_request(interrupt, async |api| api.inspect_container(name).await)
        {
            Err(error) if is_ambiguous_id_error(&error) => Err(ambiguous_id_error(
                name,
                &client.describe_id_prefix_matches(name, interrupt),
            )),
            Err(error) if error.is_not_found() => {
                let all = client.list_all_containers(interrupt);
                let near = find_similar_name(name, all.iter().map(|one| one.name.as_str()));
                let missing = self.explain_api_error(name, error);
                Err(match near {
                    Some(near) => missing
                        .replace_hints(format!("did you mean `{}`?", escape_and_truncate(near))),
                    None => missing,
                })
            }
            answer => answer.map_err(|error| self.explain_api_error(name, error)),
        };
        interrupt.fail_if_interrupted()?;
        answer.map(Container::from)
    }

    /// All containers, if the engine says them at once.
    pub fn try_list_containers(&mut self, interrupt: &Interrupt) -> Option<Vec<ListedContainer>> {
        self.get_or_init_client()
            .ok()?
            .list_containers(&[], SHORT_REQUEST_TIMEOUT, interrupt)
    }

    /// Those with one of these values for `id` or `name`, which the engine takes for a part of it.
    pub fn try_list_matching_containers(
        &mut self,
        key: &str,
        values: &[String],
        interrupt: &Interrupt,
    ) -> Option<Vec<ListedContainer>> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        if !values.iter().all(|value| value.chars().all(is_plain)) {
            return None;
        }
        let values: Vec<_> = values.iter().map(String::as_str).collect();
        self.get_or_init_client().ok()?.list_containers(
            &[(key, &values)],
            SHORT_REQUEST_TIMEOUT,
            interrupt,
        )
    }

    /// The names of all containers; none if the engine does not say.
    pub fn list_container_names(&mut self, interrupt: &Interrupt) -> Vec<String> {
        let all = self
            .get_or_init_client()
            .map(|client| client.list_all_containers(interrupt));
        let all = all.unwrap_or_default().into_iter();
        all.map(|one| one.name).collect()
    }

    pub fn version(&mut self, interrupt: &Interrupt) -> Result<String> {
        let version = self.system_version(interrupt)?;
        self.require_same_kernel(&version)?;
        let name = version.platform.unwrap_or_default().name;
        let number = version.version.unwrap_or_default();
        Ok(format!("{name} {number}").trim().to_owned())
    }

    /// The engine's support for containers that ask for their links.
    pub fn query_info(&mut self, interrupt: &Interrupt) -> Result<EngineInfo> {
        self.run_request("", interrupt, async |api| {
            let info = api
                .request_object(async |client| client.info().await)
                .await?;
            let is_podman = api.is_podman().await?;
            Ok(EngineInfo { info, is_podman })
        })
    }

    /// The container of this id, without its image's labels if the engine tells those.
    pub fn inspect_container(&mut self, id: &str, interrupt: &Interrupt) -> Result<Container> {
        let mut found = Container::from(
            self.run_request(id, interrupt, async |api| api.inspect_container(id).await)?,
        );
        // A caller that has to trust the labels asks again, and gets the error.
        let _ = self.remove_image_labels(&mut found.labels, interrupt);
        Ok(found)
    }

    /// Whether this is a Docker that creates a container's process before it connects the networks.
    pub fn creates_process_before_networks(&mut self, interrupt: &Interrupt) -> Result<bool> {
        let major = self.run_request("", interrupt, async |api| api.major_version().await)?;
        Ok(major.is_none_or(|major| major >= 28))
    }

    /// Whether a container runs. This is answered also while the engine starts or connects it.
    pub fn is_container_running(&mut self, container: &str, interrupt: &Interrupt) -> Result<bool> {
        let found = self.run_request(container, interrupt, async |api| {
            api.list_containers(false, &[("id", &[container])]).await
        })?;
        Ok(!found.is_empty())
    }

    /// Runs a request. An error names the container `about`.
    pub(super) fn run_request<T>(
        &mut self,
        about: &str,
        interrupt: &Interrupt,
        request: impl AsyncFnOnce(&mut EngineApiClient) -> EngineApiResult<T>,
    ) -> Result<T> {
        let answer = self
            .get_or_init_client()?
            .block_on_request(interrupt, request);
        interrupt.fail_if_interrupted()?;
        answer.map_err(|fault| self.explain_api_error(about, fault))
    }

    fn system_version(&mut self, interrupt: &Interrupt) -> Result<SystemVersion> {
        self.run_request("", interrupt, async |api| api.version().await.cloned())
    }

    /// Refuses an engine that says that it runs in a virtual machine: its containers' processes
    /// are not this host's, whatever has their ids here.
    pub fn reject_engine_in_vm(&mut self, interrupt: &Interrupt) -> Result<()> {
        if self.starting.is_some() {
            return Ok(());
        }
        match self.system_version(interrupt) {
            Ok(version) => self.require_same_kernel(&version),
            Err(_) => interrupt.fail_if_interrupted(),
        }
    }

    fn require_same_kernel(&self, version: &SystemVersion) -> Result<()> {
        let name = version.platform.as_ref().map_or("", |one| &one.name);
        let is_here = match version.kernel_version.as_deref().unwrap_or_default() {
            "" => !name.contains("Docker Desktop"),
            // Docker Desktop has that name inside its machine too, where netpipe can work.
            kernel => matches_host_kernel_release(kernel),
        };
        if is_here {
            return Ok(());
        }
        let socket = self.socket.display();
        let engine = if name.is_empty() {
            format!("the engine at {socket}")
        } else {
            format!("`{}` at {socket}", escape_and_truncate(name))
        };
        Err(Error::usage(format!(
            "{engine} runs in a virtual machine, where its containers are too"
        ))
        .with_hint("run netpipe in that machine, or give --engine the socket of one on this host"))
    }

    pub fn wait_until_container_runs(
        &mut self,
        name: &str,
        timeout: Duration,
        interrupt: &Interrupt,
    ) -> Result<Container> {
        let found = self.run_request(name, interrupt, async |api| {
            let found = tokio::time::timeout(timeout, wait_until_running(api, name)).await;
            found.ok().transpose()
        });
        match found? {
            Some(found) => Ok(found),
            None => Err(Error::failed(format!(
                "container `{name}` did not start within {} seconds",
                timeout.as_secs()
            ))
            .with_hint("start it, or wait longer with --wait=SECONDS")),
        }
    }

    fn explain_api_error(&self, name: &str, fault: EngineApiError) -> Error {
        let socket = self.socket.display();
        match fault {
            fault if fault.is_not_found() => Error::not_found(format!(
                "there is no container `{}`",
                escape_and_truncate(name)
            ))
            .with_hint(format!(
                "the engine at {socket} does not know it; see `docker ps -a`"
            )),
            EngineApiError::Refused { message, .. } => Error::unreachable(format!(
                "the engine refused `{}`: {}",
                escape_and_truncate(name),
                escape_and_truncate(&message)
            )),
            EngineApiError::Silent => engine_timeout_error(&self.socket),
            EngineApiError::Broken(cause) => {
                Error::unreachable(format!("cannot talk to the engine at {socket}"))
                    .with_cause(cause)
                    .with_hint("see whether it runs, and whether you may use its socket")
            }
        }
    }
}

/// Whether an engine that names this release of its kernel may run on this host's.
fn matches_host_kernel_release(release: &str) -> bool {
    let own = boot::kernel_release();
    own.is_empty() || release == own || release == kernel_release_to_docker_format(&own)
}

/// Docker gives a release of two numbers a third one (pkg/parsers/kernel).
fn kernel_release_to_docker_format(release: &str) -> String {
    let is_number = |c: char| c.is_ascii_digit();
    let minor = release.split_once('.').map_or("", |(_, rest)| rest);
    let rest = minor.trim_start_matches(is_number);
    if rest
        .strip_prefix('.')
        .is_some_and(|third| third.starts_with(is_number))
    {
        release.to_owned()
    } else {
        format!("{}.0{rest}", &release[..release.len() - rest.len()])
    }
}

#[cfg(test)]
mod tests {
    use super::kernel_release_to_docker_format;

    #[test]
    fn a_release_has_three_numbers_for_docker() {
        for (own, told) in [
            ("6.1.0-18-amd64", "6.1.0-18-amd64"),
            ("6.10.14-linuxkit", "6.10.14-linuxkit"),
            ("6.12-rc1", "6.12.0-rc1"),
            ("6.12", "6.12.0"),
        ] {
            assert_eq!(kernel_release_to_docker_format(own), told);
        }
    }
}
