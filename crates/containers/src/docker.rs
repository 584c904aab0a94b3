//! Containers, through the Docker Engine API (Podman's socket answers the same).

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bollard::models::SystemVersion;
use tokio::runtime::Runtime;

use crate::abilities::Abilities;
use crate::api::{Answer, Api, DEADLINE, Fault, within};
use crate::container::Container;
use crate::events::until_running;
use crate::listed::ListedContainer;
use crate::starting::Starting;
use crate::{endpoint, inspect};
use netpipe_base::{Error, Result};
use netpipe_spec::{near_miss, shown};
use netpipe_sys::connect::to_listener;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{boot, watch};

/// The deadline of a request whose answer the caller can do without.
pub(super) const SOON: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Engine {
    pub(super) socket: PathBuf,
    client: Option<Client>,
    /// The container that it is starting: until that has started, its files are read.
    starting: Option<Rc<Starting>>,
}

#[derive(Debug)]
struct Client {
    runtime: Runtime,
    api: Api,
}

impl Client {
    /// Runs a question until its answer, or until a signal arrives: then the error does not
    /// matter, for [`Interrupt::check`] has a better one.
    fn answer<T>(
        &mut self,
        interrupt: &Interrupt,
        question: impl AsyncFnOnce(&mut Api) -> Answer<T>,
    ) -> Answer<T> {
        let Self { runtime, api } = self;
        runtime.block_on(async {
            tokio::select! {
                answer = question(api) => answer,
                () = arrival(interrupt) => Err(Fault::Silent),
            }
        })
    }

    /// All containers; none if the engine does not say.
    fn all(&mut self, interrupt: &Interrupt) -> Vec<ListedContainer> {
        self.list(&[], DEADLINE, interrupt).unwrap_or_default()
    }

    /// The containers that pass the filters, running or not.
    fn list(
        &mut self,
        only: &[(&str, &[&str])],
        time: Duration,
        interrupt: &Interrupt,
    ) -> Option<Vec<ListedContainer>> {
        let all = self.answer(interrupt, async |api| {
            within(time, api.containers(only)).await
        });
        let all = all.ok()?.into_iter();
        Some(all.filter_map(ListedContainer::of).collect())
    }

    /// The containers whose ids start so, as people know them. All are listed, for Docker's own
    /// filter takes no prefix that is ambiguous.
    fn candidates(&mut self, prefix: &str, interrupt: &Interrupt) -> Vec<String> {
        let found = self.all(interrupt).into_iter();
        let meant = found.filter(|one| one.id.starts_with(prefix));
        let named = meant.map(|ListedContainer { id, name, .. }| {
            let short: String = id.chars().take(12).collect();
            format!("`{}` ({})", shown(&name), shown(&short))
        });
        let mut all: Vec<_> = named.collect();
        all.sort();
        all
    }
}

/// Whether an engine refused an id prefix that several containers have. Docker answers with
/// 500 and `Multiple IDs found with provided prefix` (pkg/truncindex), Podman with 404 and
/// `more than one result for container ID` (libpod/sqlite_state.go, boltdb_state.go).
fn is_ambiguous(fault: &Fault) -> bool {
    let Fault::Refused { message, .. } = fault else {
        return false;
    };
    let message = message.to_ascii_lowercase();
    message.contains("multiple ids found") || message.contains("more than one result for container")
}

fn ambiguous(prefix: &str, candidates: &[String]) -> Error {
    const MOST: usize = 8;
    let prefix = shown(prefix);
    let mut named = candidates[..candidates.len().min(MOST)].join(", ");
    if candidates.len() > MOST {
        named.push_str(", …");
    }
    let of = if named.is_empty() { "" } else { ": " };
    Error::usage(format!(
        "`{prefix}` matches the ids of several containers{of}{named}"
    ))
    .hint("specify a longer prefix, or a name")
}

async fn arrival(interrupt: &Interrupt) {
    let stream = interrupt.stream().map(UnixStream::try_clone);
    // The clone shares the original's being non-blocking, as tokio asks for.
    match stream.map(|stream| stream.and_then(tokio::net::UnixStream::from_std)) {
        Some(Ok(stream)) if stream.readable().await.is_ok() => {}
        _ => std::future::pending().await,
    }
}

pub(super) fn silent(socket: &Path) -> Error {
    Error::unreachable(format!("the engine at {} did not answer", socket.display()))
        .hint("see whether it runs: `docker version`")
}

impl Engine {
    pub fn connect(url: Option<&str>) -> Result<Self> {
        Ok(Self {
            socket: endpoint::find(url)?,
            client: None,
            starting: None,
        })
    }

    /// The engine at that address, which is starting a container.
    pub fn of(starting: &Rc<Starting>, url: Option<&str>) -> Result<Self> {
        let starting = Some(Rc::clone(starting));
        Ok(Self {
            starting,
            ..Self::connect(url)?
        })
    }

    /// Whether something listens at its socket.
    pub fn listens(&self, interrupt: &Interrupt) -> bool {
        let there = to_listener(&self.socket, Instant::now() + SOON, interrupt);
        there.is_ok_and(|stream| stream.is_ok())
    }

    /// Where it describes its containers, if that is known.
    pub fn directory(&self) -> Option<PathBuf> {
        let starting = self.starting.as_ref()?;
        Some(starting.directory().to_owned())
    }

    /// Its socket, by the one path that leads there without links.
    pub fn address(&self) -> String {
        let real = self.socket.canonicalize();
        real.as_ref().unwrap_or(&self.socket).display().to_string()
    }

    /// Its socket, as records name it.
    pub fn recorded_socket(&self) -> String {
        endpoint::recorded(&self.socket).display().to_string()
    }

    /// Whether it is the engine at this socket.
    pub fn is_at(&self, socket: &str) -> bool {
        endpoint::is_same(&self.socket, socket)
    }

    fn client(&mut self) -> Result<&mut Client> {
        match &mut self.client {
            Some(client) => Ok(client),
            none => {
                let (runtime, api) = (watch::runtime()?, Api::new(&self.socket));
                Ok(none.insert(Client { runtime, api }))
            }
        }
    }

    /// The container of that name, id or id prefix.
    pub fn container(&mut self, name: &str, interrupt: &Interrupt) -> Result<Container> {
        self.container_while(name, interrupt, &|| ())
    }

    /// The same; the time that the engine takes is used for `meanwhile`.
    pub fn container_while(
        &mut self,
        name: &str,
        interrupt: &Interrupt,
        meanwhile: &dyn Fn(),
    ) -> Result<Container> {
        if let Some(starting) = &self.starting {
            return starting.container(name);
        }
        let asked = inspect::container(&self.socket, name, DEADLINE, interrupt, meanwhile)?;
        if let Some(found) = asked {
            return Ok(found);
        }
        let client = self.client()?;
        let answer = match client.answer(interrupt, async |api| api.inspect(name).await) {
            Err(error) if is_ambiguous(&error) => {
                Err(ambiguous(name, &client.candidates(name, interrupt)))
            }
            Err(error) if error.is_missing() => {
                let all = client.all(interrupt);
                let near = near_miss(name, all.iter().map(|one| one.name.as_str()));
                let missing = self.explain(name, error);
                Err(match near {
                    Some(near) => missing.hint_instead(format!("did you mean `{}`?", shown(near))),
                    None => missing,
                })
            }
            answer => answer.map_err(|error| self.explain(name, error)),
        };
        interrupt.check()?;
        answer.map(Container::from)
    }

    /// All containers, if the engine says them at once.
    pub fn listed(&mut self, interrupt: &Interrupt) -> Option<Vec<ListedContainer>> {
        self.client().ok()?.list(&[], SOON, interrupt)
    }

    /// Those with one of these values for `id` or `name`, which the engine takes for a part of it.
    pub fn listed_with(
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
        self.client().ok()?.list(&[(key, &values)], SOON, interrupt)
    }

    /// The names of all containers; none if the engine does not say.
    pub fn names(&mut self, interrupt: &Interrupt) -> Vec<String> {
        let all = self.client().map(|client| client.all(interrupt));
        let all = all.unwrap_or_default().into_iter();
        all.map(|one| one.name).collect()
    }

    pub fn version(&mut self, interrupt: &Interrupt) -> Result<String> {
        let version = self.system_version(interrupt)?;
        self.refuse_other_kernel(&version)?;
        let name = version.platform.unwrap_or_default().name;
        let number = version.version.unwrap_or_default();
        Ok(format!("{name} {number}").trim().to_owned())
    }

    /// The engine's support for containers that ask for their links.
    pub fn abilities(&mut self, interrupt: &Interrupt) -> Result<Abilities> {
        self.ask("", interrupt, async |api| {
            let info = api.get(async |client| client.info().await).await?;
            let is_podman = api.is_podman().await?;
            Ok(Abilities { info, is_podman })
        })
    }

    /// The container of this id, without its image's labels if the engine tells those.
    pub fn inspect(&mut self, id: &str, interrupt: &Interrupt) -> Result<Container> {
        let mut found =
            Container::from(self.ask(id, interrupt, async |api| api.inspect(id).await)?);
        // A caller that has to trust the labels asks again, and gets the error.
        let _ = self.remove_image_labels(&mut found.labels, interrupt);
        Ok(found)
    }

    /// Whether this is a Docker that creates a container's process before it connects the networks.
    pub fn creates_before_connecting(&mut self, interrupt: &Interrupt) -> Result<bool> {
        let major = self.ask("", interrupt, async |api| api.major_version().await)?;
        Ok(major.is_none_or(|major| major >= 28))
    }

    /// Whether a container runs. This is answered also while the engine starts or connects it.
    pub fn runs(&mut self, container: &str, interrupt: &Interrupt) -> Result<bool> {
        let found = self.ask(container, interrupt, async |api| {
            api.list_containers(false, &[("id", &[container])]).await
        })?;
        Ok(!found.is_empty())
    }

    /// Runs a request. An error names the container `about`.
    pub(super) fn ask<T>(
        &mut self,
        about: &str,
        interrupt: &Interrupt,
        request: impl AsyncFnOnce(&mut Api) -> Answer<T>,
    ) -> Result<T> {
        let answer = self.client()?.answer(interrupt, request);
        interrupt.check()?;
        answer.map_err(|fault| self.explain(about, fault))
    }

    fn system_version(&mut self, interrupt: &Interrupt) -> Result<SystemVersion> {
        self.ask("", interrupt, async |api| api.version().await.cloned())
    }

    /// Refuses an engine that says that it runs in a virtual machine: its containers' processes
    /// are not this host's, whatever has their ids here.
    pub fn refuse_elsewhere(&mut self, interrupt: &Interrupt) -> Result<()> {
        if self.starting.is_some() {
            return Ok(());
        }
        match self.system_version(interrupt) {
            Ok(version) => self.refuse_other_kernel(&version),
            Err(_) => interrupt.check(),
        }
    }

    fn refuse_other_kernel(&self, version: &SystemVersion) -> Result<()> {
        let name = version.platform.as_ref().map_or("", |one| &one.name);
        let is_here = match version.kernel_version.as_deref().unwrap_or_default() {
            "" => !name.contains("Docker Desktop"),
            // Docker Desktop has that name inside its machine too, where netpipe can work.
            kernel => is_own_kernel(kernel),
        };
        if is_here {
            return Ok(());
        }
        let socket = self.socket.display();
        let engine = match name.is_empty() {
            true => format!("the engine at {socket}"),
            false => format!("`{}` at {socket}", shown(name)),
        };
        Err(Error::usage(format!(
            "{engine} runs in a virtual machine, where its containers are too"
        ))
        .hint("run netpipe in that machine, or give --engine the socket of one on this host"))
    }

    pub fn wait_running(
        &mut self,
        name: &str,
        patience: Duration,
        interrupt: &Interrupt,
    ) -> Result<Container> {
        let found = self.ask(name, interrupt, async |api| {
            let found = tokio::time::timeout(patience, until_running(api, name)).await;
            found.ok().transpose()
        });
        match found? {
            Some(found) => Ok(found),
            None => Err(Error::failed(format!(
                "container `{name}` did not start within {} seconds",
                patience.as_secs()
            ))
            .hint("start it, or wait longer with --wait=SECONDS")),
        }
    }

    fn explain(&self, name: &str, fault: Fault) -> Error {
        let socket = self.socket.display();
        match fault {
            fault if fault.is_missing() => {
                Error::not_found(format!("there is no container `{}`", shown(name))).hint(format!(
                    "the engine at {socket} does not know it; see `docker ps -a`"
                ))
            }
            Fault::Refused { message, .. } => Error::unreachable(format!(
                "the engine refused `{}`: {}",
                shown(name),
                shown(&message)
            )),
            Fault::Silent => silent(&self.socket),
            Fault::Broken(cause) => {
                Error::unreachable(format!("cannot talk to the engine at {socket}"))
                    .because(cause)
                    .hint("see whether it runs, and whether you may use its socket")
            }
        }
    }
}

/// Whether an engine that names this release of its kernel may run on this host's.
fn is_own_kernel(release: &str) -> bool {
    let own = boot::kernel_release();
    own.is_empty() || release == own || release == as_docker_tells(&own)
}

/// Docker gives a release of two numbers a third one (pkg/parsers/kernel).
fn as_docker_tells(release: &str) -> String {
    let is_number = |c: char| c.is_ascii_digit();
    let minor = release.split_once('.').map_or("", |(_, rest)| rest);
    let rest = minor.trim_start_matches(is_number);
    match rest
        .strip_prefix('.')
        .is_some_and(|third| third.starts_with(is_number))
    {
        true => release.to_owned(),
        false => format!("{}.0{rest}", &release[..release.len() - rest.len()]),
    }
}

#[cfg(test)]
mod tests {
    use super::as_docker_tells;

    #[test]
    fn a_release_has_three_numbers_for_docker() {
        for (own, told) in [
            ("6.1.0-18-amd64", "6.1.0-18-amd64"),
            ("6.10.14-linuxkit", "6.10.14-linuxkit"),
            ("6.12-rc1", "6.12.0-rc1"),
            ("6.12", "6.12.0"),
        ] {
            assert_eq!(as_docker_tells(own), told);
        }
    }
}
