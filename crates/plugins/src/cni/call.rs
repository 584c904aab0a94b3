//! A call of a CNI runtime: its parameters, and how it is refused.

use std::collections::BTreeMap;
use std::env;

use serde_json::{Value, json};

use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::{Context, WarningPrinter};
use netpipe_spec::{IfName, Target};

/// The versions of the specification, oldest first.
pub const SUPPORTED_VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// An error as CNI has it, with one of its codes.
#[derive(Debug)]
pub struct CniError {
    code: u32,
    error: Error,
}

impl CniError {
    pub fn incompatible_version(error: Error) -> Self {
        Self { code: 1, error }
    }

    /// A key that netpipe cannot follow. The specification wants its value in the message too.
    pub fn unsupported_field(key: &str, value: impl std::fmt::Display, hint: &str) -> Self {
        let value = netpipe_spec::escape_and_truncate(&value.to_string());
        let error = Error::usage(format!("`{key}`: {value} is not supported")).with_hint(hint);
        Self { code: 2, error }
    }

    pub fn decode_failure(error: Error) -> Self {
        Self { code: 6, error }
    }

    pub fn invalid_environment(why: &str) -> Self {
        let error =
            Error::usage(why).with_hint("container runtimes call this, with CNI's environment");
        Self { code: 4, error }
    }

    pub fn invalid_config(error: Error) -> Self {
        Self { code: 7, error }
    }

    /// Adds what could not be undone after this error.
    pub fn with_failed_undo_hint(self, what: &str, why: &Self) -> Self {
        let error = self
            .error
            .with_hint(format!("{what} until DEL: {}", why.error));
        Self { error, ..self }
    }

    /// The error of another plugin.
    pub fn from_other_plugin(code: u32, message: &str) -> Self {
        let error = Error::failed(message);
        Self { code, error }
    }

    /// The same as the answer to STATUS: the plugin cannot add containers.
    pub fn into_status_command_error(self) -> Self {
        let code = match self.code {
            // It has no room, but can serve the containers that it has.
            51 => 51,
            _ => 50,
        };
        Self { code, ..self }
    }

    /// The answer to a configuration of that version, if it could be read.
    pub fn to_json(&self, version: Option<&str>) -> Value {
        json!({
            "cniVersion": version.unwrap_or(SUPPORTED_VERSIONS[SUPPORTED_VERSIONS.len() - 1]),
            "code": self.code,
            "msg": self.error.to_string(),
            "details": self.error.hints().join("\n"),
        })
    }
}

impl From<Error> for CniError {
    fn from(error: Error) -> Self {
        let code = match error.kind() {
            ErrorKind::Usage => 7,
            // Try again later.
            ErrorKind::Unreachable | ErrorKind::Interrupted(_) => 11,
            _ => 100,
        };
        Self { code, error }
    }
}

/// [`Context::run_final_operation`] for work whose errors keep their codes.
pub fn run_keeping_error_code<T>(
    ctx: Context,
    warn: WarningPrinter<'_>,
    work: impl Fn(&Context) -> Result<T, CniError>,
) -> Result<T, CniError> {
    let mut code = 0;
    let work = |ctx: &Context| {
        work(ctx).map_err(|refused| {
            code = refused.code;
            refused.error
        })
    };
    let done = ctx.run_final_operation(warn, |ctx| ctx.retry_after_store_outage(work));
    done.map_err(|error| CniError { code, error })
}

/// The parameters in the environment.
#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct CniEnvParameters {
    pub command: String,
    pub container: String,
    pub netns: String,
    pub ifname: String,
    pub args: BTreeMap<String, String>,
}

impl CniEnvParameters {
    pub fn from_env() -> Result<Self, CniError> {
        let get = |name: &str| match env::var(name) {
            Ok(value) => Ok(value),
            Err(env::VarError::NotPresent) => Ok(String::new()),
            Err(_) => Err(CniError::invalid_environment(&format!("{name} is no text"))),
        };
        let args = get("CNI_ARGS")?;
        let args = args.split(';').filter_map(|pair| pair.split_once('='));
        Ok(Self {
            command: get("CNI_COMMAND")?,
            container: get("CNI_CONTAINERID")?,
            netns: get("CNI_NETNS")?,
            ifname: get("CNI_IFNAME")?,
            args: args
                .map(|(key, value)| (key.into(), value.into()))
                .collect(),
        })
    }

    pub fn parse_ifname(&self) -> Result<IfName, CniError> {
        let ifname = self.ifname.parse();
        ifname.map_err(|_| CniError::invalid_environment("CNI_IFNAME is no interface name"))
    }

    pub fn get_cni_arg(&self, name: &str) -> Option<&str> {
        let value = self.args.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }

    /// The name of the container in netpipe's records: that of a pod, or else the runtime's id.
    pub fn container_target(&self) -> Result<Target, CniError> {
        let pod = self
            .get_cni_arg("K8S_POD_NAMESPACE")
            .zip(self.get_cni_arg("K8S_POD_NAME"));
        let name = match pod {
            Some((namespace, pod)) => format!("{namespace}.{pod}"),
            // These are about a network, and none of its containers.
            None if ["GC", "STATUS"].contains(&self.command.as_str()) => "none".to_owned(),
            None => self.container.clone(),
        };
        match name.parse() {
            Ok(target @ Target::Container(_)) => Ok(target),
            _ => Err(CniError::invalid_environment(
                "CNI_CONTAINERID is no name of a container",
            )),
        }
    }

    pub fn netns_target(&self) -> Result<Target, CniError> {
        let path = self.netns.starts_with('/').then(|| self.netns.parse());
        match path {
            Some(Ok(sandbox)) => Ok(sandbox),
            _ => Err(CniError::invalid_environment("CNI_NETNS is no path")),
        }
    }
}
