//! A call of a CNI runtime: its parameters, the network's configuration, and how it is refused.

use std::collections::BTreeMap;
use std::env;
use std::io::Read;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::{Error, Kind, Result};
use crate::spec::Target;

/// The versions of the specification, oldest first.
pub(crate) const VERSIONS: [&str; 3] = ["0.4.0", "1.0.0", "1.1.0"];

/// The most bytes of a configuration.
const LONGEST: u64 = 4 << 20;

/// Keys of a configuration that are the runtime's own, and no options of netpipe.
const OF_RUNTIMES: [&str; 7] = [
    "address",
    "capabilities",
    "disableCheck",
    "disableGC",
    "ipMasq",
    "loadOnlyInlinedPlugins",
    "plugins",
];

/// An error as CNI has it, with one of its codes.
#[derive(Debug)]
pub(crate) struct Refused {
    code: u32,
    error: Error,
}

impl Refused {
    pub fn environment(why: &str) -> Self {
        let error = Error::usage(why).hint("container runtimes call this, with CNI's environment");
        Self { code: 4, error }
    }

    pub fn config(error: Error) -> Self {
        Self { code: 7, error }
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

    pub fn as_json(&self) -> Value {
        json!({
            "cniVersion": VERSIONS[VERSIONS.len() - 1],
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

/// The parameters in the environment.
#[derive(Debug)]
pub(crate) struct Call {
    pub command: String,
    pub container: String,
    pub netns: String,
    pub ifname: String,
    args: BTreeMap<String, String>,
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

    pub fn arg(&self, name: &str) -> Option<&str> {
        self.args.get(name).map(String::as_str)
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

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Config {
    #[serde(default)]
    cni_version: Option<String>,
    #[serde(default)]
    pub name: String,
    #[serde(rename = "type", default)]
    pub kind: String,
    #[serde(default)]
    pub ipam: BTreeMap<String, Value>,
    #[serde(default)]
    pub prev_result: Option<Value>,
    #[serde(default)]
    pub dns: Option<Value>,
    #[serde(default)]
    runtime_config: ForContainer,
    #[serde(default)]
    args: Args,
    #[serde(rename = "cni.dev/valid-attachments", default)]
    valid: Option<Vec<Valid>>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// The wishes for one container.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ForContainer {
    ips: Vec<String>,
    mac: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Args {
    cni: ForContainer,
}

#[derive(Debug, Deserialize)]
struct Valid {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

impl Config {
    /// The configuration, and its text for other plugins.
    pub fn read() -> Result<(Self, Vec<u8>), Refused> {
        let mut text = Vec::new();
        let read = std::io::stdin()
            .lock()
            .take(LONGEST + 1)
            .read_to_end(&mut text);
        let undecoded = |error: Error| Refused { code: 6, error };
        read.map_err(|error| {
            undecoded(Error::failed("cannot read the configuration").because(error))
        })?;
        if text.len() as u64 > LONGEST {
            return Err(undecoded(Error::usage(
                "the configuration is longer than 4 MiB",
            )));
        }
        let config = serde_json::from_slice(&text);
        let config = config.map_err(|error| {
            undecoded(Error::usage("this is no configuration of a network").because(error))
        })?;
        Ok((config, text))
    }

    pub fn version(&self) -> &str {
        self.cni_version.as_deref().unwrap_or(VERSIONS[0])
    }

    pub fn check_version(&self) -> Result<(), Refused> {
        let version = self.cni_version.as_deref().unwrap_or("0.1.0");
        if VERSIONS.contains(&version) {
            return Ok(());
        }
        let version = crate::spec::shown(version);
        Err(Refused {
            code: 1,
            error: Error::usage(format!("version {version} of CNI is not supported"))
                .hint(format!("those that are: {}", VERSIONS.join(", "))),
        })
    }

    /// The options for `netpipe attach`. Those of netpipe's own addresses may stand below `ipam`.
    pub fn options(&self) -> BTreeMap<String, Value> {
        let own = self
            .ipam
            .get("type")
            .is_some_and(|kind| *kind == self.kind.as_str());
        let of_ipam = self.ipam.iter().filter(|(key, _)| own && *key != "type");
        let all = self.others.iter().chain(of_ipam);
        let all = all.filter(|(key, _)| !OF_RUNTIMES.contains(&key.as_str()) && !key.contains('.'));
        all.map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    /// The addresses for a container: its own, those of the network, or free ones.
    pub fn addresses(&self, call: &Call) -> Vec<String> {
        let mut given = self.ips(call);
        if given.is_empty() {
            given = match self.others.get("address") {
                Some(Value::Array(all)) => all
                    .iter()
                    .filter_map(Value::as_str)
                    .map(Into::into)
                    .collect(),
                Some(Value::String(one)) => vec![one.clone()],
                _ => vec!["auto".into()],
            };
        }
        given
    }

    /// The addresses that were asked for this container.
    pub fn ips(&self, call: &Call) -> Vec<String> {
        let of_args = call.arg("IP").into_iter().flat_map(|ips| ips.split(','));
        let of_args: Vec<String> = of_args.map(Into::into).collect();
        let mut all = [&self.runtime_config.ips, &self.args.cni.ips, &of_args].into_iter();
        all.find(|ips| !ips.is_empty()).cloned().unwrap_or_default()
    }

    pub fn mac<'c>(&'c self, call: &'c Call) -> Option<&'c str> {
        let asked = self
            .runtime_config
            .mac
            .as_deref()
            .or(self.args.cni.mac.as_deref());
        asked.or_else(|| call.arg("MAC"))
    }

    /// Whether the runtime still has the container in this network, in a call of GC.
    pub fn is_valid(&self, container: &str, ifname: &str) -> bool {
        let mut valid = self.valid.iter().flatten();
        valid.any(|one| one.container == container && one.ifname == ifname)
    }
}
