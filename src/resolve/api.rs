//! Questions to a container engine over its socket, in the version of its API that both know.
//!
//! Answers are read as far as they are needed, and words in them are text: engines have states
//! that others do not know.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

/// The newest version of Docker's API whose answers are known to be read right.
const NEWEST: ApiVersion = ApiVersion(1, 52);

const DEADLINE: Duration = Duration::from_secs(8);

/// The most bytes of an answer that are read; a container's own is some 10 KiB.
const LONGEST: usize = 64 << 20;

/// `1.41`, compared by its numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ApiVersion(u32, u32);

impl ApiVersion {
    fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        Some(Self(major.parse().ok()?, minor.parse().ok()?))
    }
}

#[derive(Debug, Default, Clone, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Version {
    pub(super) platform: Platform,
    pub(super) version: String,
    pub(super) kernel_version: String,
    api_version: String,
}

#[derive(Debug, Default, Clone, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Platform {
    pub(super) name: String,
}

#[derive(Debug)]
pub(super) enum Fault {
    /// The engine answered with an error.
    Refused {
        status: StatusCode,
        message: String,
    },
    Silent,
    Broken(anyhow::Error),
}

impl Fault {
    pub(super) fn is_missing(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == StatusCode::NOT_FOUND)
    }

    pub(super) fn broken(error: impl Into<anyhow::Error>) -> Self {
        Self::Broken(error.into())
    }
}

type Answer<T> = Result<T, Fault>;

#[derive(Debug)]
pub(super) struct Api {
    socket: PathBuf,
    known: Option<Version>,
    /// The newest version of its API that the engine knows, once it was asked.
    newest: Option<Option<ApiVersion>>,
    is_podman: bool,
}

impl Api {
    pub(super) fn new(socket: &Path) -> Self {
        Self {
            socket: socket.to_owned(),
            known: None,
            newest: None,
            is_podman: false,
        }
    }

    /// The engine's version, asked once.
    pub(super) async fn version(&mut self) -> Answer<&Version> {
        if self.known.is_none() {
            self.known = Some(self.ask("/version").await?);
        }
        Ok(self.known.get_or_insert_default())
    }

    pub(super) async fn get<T: DeserializeOwned>(&mut self, path: &str) -> Answer<T> {
        let path = self.versioned(path).await?;
        self.ask(&path).await
    }

    /// An answer with an object a line.
    pub(super) async fn get_lines<T: DeserializeOwned>(&mut self, path: &str) -> Answer<Vec<T>> {
        let body = self.stream(path).await?;
        let text = within_deadline(whole(Response::new(body))).await?;
        let all = serde_json::Deserializer::from_slice(&text).into_iter();
        all.collect::<Result<_, _>>().map_err(Fault::broken)
    }

    pub(super) async fn is_podman(&mut self) -> Answer<bool> {
        self.versioned("").await?;
        Ok(self.is_podman)
    }

    /// An answer that goes on, for as long as it takes.
    pub(super) async fn stream(&mut self, path: &str) -> Answer<Incoming> {
        let path = self.versioned(path).await?;
        let answer = within_deadline(self.send(&path)).await?;
        match answer.status().is_success() {
            true => Ok(answer.into_body()),
            false => Err(refusal(answer).await),
        }
    }

    /// The path for the version that both know. Without one an engine takes its own newest; a proxy
    /// may keep it from telling.
    async fn versioned(&mut self, path: &str) -> Answer<String> {
        let told = match self.newest {
            Some(told) => told,
            None => {
                let told = self.ping().await?;
                self.newest = Some(told);
                told
            }
        };
        Ok(match told.map(|told| told.min(NEWEST)) {
            Some(ApiVersion(major, minor)) => format!("/v{major}.{minor}{path}"),
            None => path.to_owned(),
        })
    }

    /// The engine's version of the API, from the head of an answer that costs it nothing. For
    /// `/version`, Docker runs other programs.
    async fn ping(&mut self) -> Answer<Option<ApiVersion>> {
        let answer = within_deadline(self.send("/_ping")).await;
        let head = match &answer {
            Ok(answer) => {
                self.is_podman = answer.headers().contains_key("libpod-api-version");
                answer.headers().get("api-version")
            }
            Err(Fault::Silent) => return Err(Fault::Silent),
            Err(_) => None,
        };
        if let Some(told) = head.and_then(|told| ApiVersion::parse(told.to_str().ok()?)) {
            return Ok(Some(told));
        }
        match self.version().await {
            Ok(version) => Ok(ApiVersion::parse(&version.api_version)),
            Err(Fault::Silent) => Err(Fault::Silent),
            Err(_) => Ok(None),
        }
    }

    async fn ask<T: DeserializeOwned>(&self, path: &str) -> Answer<T> {
        within_deadline(async {
            let answer = self.send(path).await?;
            if !answer.status().is_success() {
                return Err(refusal(answer).await);
            }
            serde_json::from_slice(&whole(answer).await?).map_err(Fault::broken)
        })
        .await
    }

    async fn send(&self, path: &str) -> Answer<Response<Incoming>> {
        let stream = UnixStream::connect(&self.socket).await;
        let stream = stream.map_err(|error| match error.kind() {
            // Its queue is full.
            ErrorKind::WouldBlock => Fault::Silent,
            _ => Fault::broken(error),
        })?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(Fault::broken)?;
        tokio::spawn(connection);
        let request = Request::get(path).header("Host", "docker");
        let request = request.body(Empty::<Bytes>::new()).map_err(Fault::broken)?;
        sender.send_request(request).await.map_err(Fault::broken)
    }
}

async fn within_deadline<T>(question: impl Future<Output = Answer<T>>) -> Answer<T> {
    let answer = tokio::time::timeout(DEADLINE, question).await;
    answer.unwrap_or(Err(Fault::Silent))
}

async fn whole(answer: Response<Incoming>) -> Answer<Bytes> {
    let body = Limited::new(answer.into_body(), LONGEST).collect().await;
    body.map(http_body_util::Collected::to_bytes)
        .map_err(|error| Fault::Broken(anyhow::Error::from_boxed(error)))
}

/// Docker and Podman put their words into `message`.
async fn refusal(answer: Response<Incoming>) -> Fault {
    #[derive(Deserialize)]
    struct Words {
        message: String,
    }
    let status = answer.status();
    let body = whole(answer).await.unwrap_or_default();
    let message = match serde_json::from_slice(&body) {
        Ok(Words { message }) => message,
        Err(_) => String::from_utf8_lossy(&body).trim().to_owned(),
    };
    Fault::Refused { status, message }
}

#[cfg(test)]
mod tests {
    use super::{ApiVersion, NEWEST};

    #[test]
    fn versions_are_compared_by_their_numbers() {
        let version = |text| ApiVersion::parse(text).unwrap();
        assert!(version("1.9") < version("1.41") && version("1.41") < NEWEST);
        assert_eq!(ApiVersion::parse("latest"), None);
    }
}
