//! The environment variables with which a container runtime calls a CNI plugin, and the format in
//! which the plugin reports an error.
//!
//! From an error's numeric code, the runtime tells, for example, whether to try again later.

use std::collections::BTreeMap;
use std::env;

use serde_json::{Value, json};

use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::{Context, WarningPrinter};
use netpipe_spec::{IfName, Target};

/// The supported versions of the CNI specification, oldest first.
pub const SUPPORTED_VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

#[derive(Debug)]
pub struct CniError {
    code: u32,
    error: Error,
}

impl CniError {
    // The codes below 100 are defined by the CNI specification.
    const INCOMPATIBLE_VERSION: u32 = 1;
    const UNSUPPORTED_FIELD: u32 = 2;
    const INVALID_ENVIRONMENT: u32 = 4;
    pub const DECODE_FAILURE: u32 = 6;
    const INVALID_CONFIG: u32 = 7;
    const TRY_AGAIN_LATER: u32 = 11;
    /// For STATUS: the plugin cannot add containers.
    const NOT_AVAILABLE: u32 = 50;
    /// For STATUS: the plugin cannot add containers, and existing containers may have limited
    /// connectivity.
    const LIMITED_CONNECTIVITY: u32 = 51;
    /// netpipe's code for every other failure.
    pub const OTHER_FAILURE: u32 = 100;

    pub fn incompatible_version(error: Error) -> Self {
        Self { code: Self::INCOMPATIBLE_VERSION, error }
    }

    /// Builds the error for an unsupported configuration key. The CNI specification requires the
    /// value in the message too.
    pub fn unsupported_field(key: &str, value: impl std::fmt::Display, hint: &str) -> Self {
        let value = netpipe_spec::escape_and_truncate(&value.to_string());
        let error = Error::usage(format!("`{key}`: {value} is not supported")).with_hint(hint);
        Self { code: Self::UNSUPPORTED_FIELD, error }
    }

    pub fn decode_failure(error: Error) -> Self {
        Self { code: Self::DECODE_FAILURE, error }
    }

    pub fn invalid_environment(message: &str) -> Self {
        let error = Error::usage(message)
            .with_hint("this command is for container runtimes, which set the CNI_* variables");
        Self { code: Self::INVALID_ENVIRONMENT, error }
    }

    pub fn invalid_config(error: Error) -> Self {
        Self { code: Self::INVALID_CONFIG, error }
    }

    pub fn with_failed_undo_hint(self, leftover: &str, undo_error: &Self) -> Self {
        let error = self.error.with_hint(format!("{leftover} until DEL: {}", undo_error.error));
        Self { error, ..self }
    }

    /// Wraps an error that a delegated plugin reported, keeping its code.
    pub fn from_other_plugin(code: u32, message: &str) -> Self {
        let error = Error::failed(message);
        Self { code, error }
    }

    /// Converts the error to one of the two codes that STATUS may return.
    pub fn into_status_command_error(self) -> Self {
        let code = match self.code {
            // `LIMITED_CONNECTIVITY` can come only from an IPAM plugin that netpipe has called.
            Self::LIMITED_CONNECTIVITY => Self::LIMITED_CONNECTIVITY,
            _ => Self::NOT_AVAILABLE,
        };
        Self { code, ..self }
    }

    /// Builds the JSON error response. `version` is the configuration's `cniVersion`, or `None` if
    /// that version is unreadable or unsupported.
    pub fn to_json(&self, version: Option<&str>) -> Value {
        let error = crate::option_spellings::for_cni().respell_error(&self.error);
        json!({
            "cniVersion": version.unwrap_or(SUPPORTED_VERSIONS[SUPPORTED_VERSIONS.len() - 1]),
            "code": self.code,
            "msg": error.to_string(),
            "details": error.hints().join("\n"),
        })
    }
}

impl From<Error> for CniError {
    fn from(error: Error) -> Self {
        let code = match error.kind() {
            ErrorKind::Usage => Self::INVALID_CONFIG,
            ErrorKind::Unreachable | ErrorKind::Interrupted(_) => Self::TRY_AGAIN_LATER,
            _ => Self::OTHER_FAILURE,
        };
        Self { code, error }
    }
}

/// Runs `work` as the plugin's main operation, and preserves the CNI code of its error.
///
/// `work` may be run again after an outage of the store.
pub fn run_with_retry_keeping_cni_error_code<T>(
    ctx: Context,
    warn: WarningPrinter<'_>,
    work: impl Fn(&Context) -> Result<T, CniError>,
) -> Result<T, CniError> {
    // `retry_after_store_outage` returns a plain `Error`, which has no code.
    let mut code = 0;
    let work = |ctx: &Context| {
        work(ctx).map_err(|cni_error| {
            code = cni_error.code;
            cni_error.error
        })
    };

    let outcome = ctx.retry_after_store_outage(work);
    ctx.refresh_local_copy_and_print_warnings(warn, outcome)
        .map_err(|error| CniError { code, error })
}

/// The `CNI_*` environment variables of an invocation. An unset variable is empty.
#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct CniEnvParameters {
    pub command: String,
    /// The runtime's container ID, from `CNI_CONTAINERID`.
    pub container: String,
    /// The path of the container's network namespace.
    pub netns: String,
    pub ifname: String,
    /// The `KEY=VALUE` pairs of `CNI_ARGS`.
    pub args: BTreeMap<String, String>,
}

impl CniEnvParameters {
    pub fn from_env() -> Result<Self, CniError> {
        let read_var = |name: &str| match env::var(name) {
            Ok(value) => Ok(value),
            Err(env::VarError::NotPresent) => Ok(String::new()),
            Err(_) => Err(CniError::invalid_environment(&format!("{name} is not valid UTF-8"))),
        };

        let args = read_var("CNI_ARGS")?;
        let args = args.split(';').filter_map(|pair| pair.split_once('='));
        Ok(Self {
            command: read_var("CNI_COMMAND")?,
            container: read_var("CNI_CONTAINERID")?,
            netns: read_var("CNI_NETNS")?,
            ifname: read_var("CNI_IFNAME")?,
            args: args.map(|(key, value)| (key.into(), value.into())).collect(),
        })
    }

    pub fn parse_ifname(&self) -> Result<IfName, CniError> {
        self.ifname
            .parse()
            .map_err(|_| CniError::invalid_environment("CNI_IFNAME is not a valid interface name"))
    }

    pub fn get_cni_arg(&self, name: &str) -> Option<&str> {
        self.args.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns the container's name in netpipe's records: `<NAMESPACE>.<POD>` for a Kubernetes pod,
    /// otherwise the runtime's container ID. GC and STATUS use the placeholder `none` instead of an
    /// ID.
    pub fn container_target(&self) -> Result<Target, CniError> {
        let pod = self.get_cni_arg("K8S_POD_NAMESPACE").zip(self.get_cni_arg("K8S_POD_NAME"));
        let name = match pod {
            Some((namespace, pod)) => format!("{namespace}.{pod}"),
            // GC and STATUS concern a whole network, so there is no container to name.
            None if ["GC", "STATUS"].contains(&self.command.as_str()) => "none".to_owned(),
            None => self.container.clone(),
        };

        match name.parse() {
            Ok(target @ Target::Container(_)) => Ok(target),
            _ => Err(CniError::invalid_environment("CNI_CONTAINERID is not a valid container ID")),
        }
    }

    pub fn netns_target(&self) -> Result<Target, CniError> {
        if self.netns.starts_with('/')
            && let Ok(sandbox) = self.netns.parse()
        {
            return Ok(sandbox);
        }
        Err(CniError::invalid_environment("CNI_NETNS is not a valid path"))
    }
}
