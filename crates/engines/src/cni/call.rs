//! A call of a CNI runtime: its parameters, and how it is refused.

use std::collections::BTreeMap;
use std::env;

use serde_json::{Value, json};

use netpipe_base::{Error, Kind, Result};
use netpipe_context::{Context, Warn};
use netpipe_spec::{IfName, Target};

/// The versions of the specification, oldest first.
pub const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// An error as CNI has it, with one of its codes.
#[derive(Debug)]
pub struct Refused {
    code: u32,
    error: Error,
}

impl Refused {
    pub fn version(error: Error) -> Self {
        Self { code: 1, error }
    }

    /// A key that netpipe cannot follow. The specification wants its value in the message too.
    pub fn unsupported(key: &str, value: impl std::fmt::Display, hint: &str) -> Self {
        let value = netpipe_spec::shown(&value.to_string());
        let error = Error::usage(format!("`{key}`: {value} is not supported")).hint(hint);
        Self { code: 2, error }
    }

    pub fn undecoded(error: Error) -> Self {
        Self { code: 6, error }
    }

    pub fn environment(why: &str) -> Self {
        let error = Error::usage(why).hint("container runtimes call this, with CNI's environment");
        Self { code: 4, error }
    }

    pub fn config(error: Error) -> Self {
        Self { code: 7, error }
    }

    /// Adds what could not be undone after this error.
    pub fn left(self, what: &str, why: &Self) -> Self {
        let error = self.error.hint(format!("{what} until DEL: {}", why.error));
        Self { error, ..self }
    }

    /// The error of another plugin.
    pub fn of_other(code: u32, message: &str) -> Self {
        let error = Error::failed(message);
        Self { code, error }
    }

    /// The same as the answer to STATUS: the plugin cannot add containers.
    pub fn into_status(self) -> Self {
        let code = match self.code {
            // It has no room, but can serve the containers that it has.
            51 => 51,
            _ => 50,
        };
        Self { code, ..self }
    }

    /// The answer to a configuration of that version, if it could be read.
    pub fn as_json(&self, version: Option<&str>) -> Value {
        json!({
            "cniVersion": version.unwrap_or(VERSIONS[VERSIONS.len() - 1]),
            "code": self.code,
            "msg": self.error.to_string(),
            "details": self.error.hints().join("\n"),
        })
    }
}

impl From<Error> for Refused {
    fn from(error: Error) -> Self {
        let code = match error.kind() {
            Kind::Usage => 7,
            // Try again later.
            Kind::Unreachable | Kind::Interrupted(_) => 11,
            _ => 100,
        };
        Self { code, error }
    }
}

/// [`Context::finish`] for work whose errors keep their codes.
pub fn finish<T>(
    ctx: Context,
    warn: Warn<'_>,
    work: impl Fn(&Context) -> Result<T, Refused>,
) -> Result<T, Refused> {
    let mut code = 0;
    let work = |ctx: &Context| {
        work(ctx).map_err(|refused| {
            code = refused.code;
            refused.error
        })
    };
    let done = ctx.finish(warn, |ctx| ctx.patiently(work));
    done.map_err(|error| Refused { code, error })
}

/// The parameters in the environment.
#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct Call {
    pub command: String,
    pub container: String,
    pub netns: String,
    pub ifname: String,
    pub args: BTreeMap<String, String>,
}

impl Call {
    pub fn read() -> Result<Self, Refused> {
        let get = |name: &str| match env::var(name) {
            Ok(value) => Ok(value),
            Err(env::VarError::NotPresent) => Ok(String::new()),
            Err(_) => Err(Refused::environment(&format!("{name} is no text"))),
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

    pub fn interface(&self) -> Result<IfName, Refused> {
        let ifname = self.ifname.parse();
        ifname.map_err(|_| Refused::environment("CNI_IFNAME is no interface name"))
    }

    pub fn arg(&self, name: &str) -> Option<&str> {
        let value = self.args.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }

    /// The name of the container in netpipe's records: that of a pod, or else the runtime's id.
    pub fn target(&self) -> Result<Target, Refused> {
        let pod = self.arg("K8S_POD_NAMESPACE").zip(self.arg("K8S_POD_NAME"));
        let name = match pod {
            Some((namespace, pod)) => format!("{namespace}.{pod}"),
            // These are about a network, and none of its containers.
            None if ["GC", "STATUS"].contains(&self.command.as_str()) => "none".to_owned(),
            None => self.container.clone(),
        };
        match name.parse() {
            Ok(target @ Target::Container(_)) => Ok(target),
            _ => Err(Refused::environment(
                "CNI_CONTAINERID is no name of a container",
            )),
        }
    }

    pub fn sandbox(&self) -> Result<Target, Refused> {
        let path = self.netns.starts_with('/').then(|| self.netns.parse());
        match path {
            Some(Ok(sandbox)) => Ok(sandbox),
            _ => Err(Refused::environment("CNI_NETNS is no path")),
        }
    }
}
