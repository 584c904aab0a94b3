//! A network's configuration as the runtime passes it, with the wishes for one container.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::call::{Call, Refused, VERSIONS};
use netpipe_base::{Error, Result, file};
use netpipe_spec::shown;

/// The most bytes of a configuration.
const LONGEST: u64 = 4 << 20;

/// The keys of the specification and of the reference plugins. Those are written in Go, which reads
/// a key in any case, and an empty text as no value.
const OF_GO: &str =
    "advmss aliases args bcqueuelen bridge capabilities cniVersion containerPort dataDir
    device deviceID disableContainerInterface dns dst enabledad forceAddress gateway gw hairpinMode
    hostIP hostPort hwaddr id ipam portMappings protocol
    ipMasq ipMasqBackend ipRanges ips isDefaultGateway isGateway kernelpath linkInContainer mac
    macspoofchk master maxID minID mode mtu name pciBusID portIsolation preserveDefaultVlan priority
    promiscMode rangeEnd ranges rangeStart resolvConf routes runtimeConfig scope subnet table type
    vlan vlanId vlanTrunk";

/// The keys that runtimes and meta plugins keep for themselves, and those that people use for remarks.
const OF_OTHERS: &str =
    "capabilities cniVersions comment description deviceID disableCheck disableGC
    loadOnlyInlinedPlugins nerdctlID nerdctlLabels plugins";

/// Keys with their values.
pub type Section = BTreeMap<String, Value>;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    cni_version: Option<String>,
    #[serde(default)]
    pub name: String,
    #[serde(rename = "type", default)]
    pub kind: String,
    pub ipam: Option<Section>,
    pub prev_result: Option<Value>,
    pub dns: Option<Value>,
    #[serde(default)]
    pub runtime_config: ForContainer,
    #[serde(default)]
    args: Args,
    #[serde(rename = "cni.dev/valid-attachments", default)]
    valid: Vec<Valid>,
    /// The name in the first edition of version 1.1.0. libcni sends both.
    #[serde(rename = "cni.dev/attachments", default)]
    also_valid: Vec<Valid>,
    #[serde(flatten)]
    others: Section,
    /// The configuration as it came, for other plugins.
    #[serde(skip)]
    pub text: Vec<u8>,
}

/// The wishes for one container.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ForContainer {
    ips: Vec<String>,
    mac: Option<String>,
    pub ip_ranges: Option<Value>,
    pub port_mappings: Option<Value>,
    pub aliases: Option<Value>,
    #[serde(rename = "deviceID")]
    pub device: Option<String>,
    labels: Option<Value>,
    /// Those of a pod, which containerd passes for the capability of this name.
    #[serde(rename = "io.kubernetes.cri.pod-annotations")]
    pub annotations: Option<Value>,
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

/// A value with its keys spelled as [`OF_GO`] has them, and without those that have no value. An empty
/// `master` stays, because it tells that the link is on a network interface.
fn as_go_reads(value: Value) -> Value {
    let entry = |(key, value): (String, Value)| {
        let mut known = OF_GO.split_whitespace();
        let known = known.find(|known| known.eq_ignore_ascii_case(&key));
        let is_empty = known.is_some_and(|key| key != "master") && value == "";
        let key = known.map_or(key, str::to_owned);
        (!value.is_null() && !is_empty).then(|| (key, as_go_reads(value)))
    };
    match value {
        Value::Object(all) => Value::Object(all.into_iter().filter_map(entry).collect()),
        Value::Array(all) => all.into_iter().map(as_go_reads).collect(),
        value => value,
    }
}

/// Reads the value of a key.
pub fn typed<T: DeserializeOwned>(key: &str, value: Value) -> Result<T> {
    serde_json::from_value(value)
        .map_err(|error| Error::usage(format!("`{key}`: {}", shown(&error.to_string()))))
}

/// Takes a key out of a section.
pub fn take<T: DeserializeOwned>(all: &mut Section, key: &str) -> Result<Option<T>> {
    all.remove(key).map(|value| typed(key, value)).transpose()
}

/// The keys that are meant for netpipe.
fn own(all: &Section) -> Section {
    let is_others = |key: &str| {
        key.contains('.')
            || key.starts_with(['_', '#', '/'])
            || OF_OTHERS.split_whitespace().any(|other| other == key)
    };
    let mut all = all.clone();
    all.retain(|key, _| !is_others(key));
    all
}

impl Config {
    pub fn read() -> Result<Self, Refused> {
        let error = match file::read_up_to(std::io::stdin(), LONGEST + 1) {
            Ok(text) if text.len() as u64 <= LONGEST => return Self::of(text),
            Ok(_) => Error::usage("the configuration is longer than 4 MiB"),
            Err(error) => Error::failed("cannot read the configuration").because(error),
        };
        Err(Refused::undecoded(error))
    }

    pub fn of(text: Vec<u8>) -> Result<Self, Refused> {
        let config = serde_json::from_slice(&text).map(as_go_reads);
        match config.and_then(serde_json::from_value::<Self>) {
            Ok(config) => Ok(Self { text, ..config }),
            Err(error) => Err(Refused::undecoded(
                Error::usage("this is no configuration of a network").because(error),
            )),
        }
    }

    /// Its version, if netpipe has it.
    pub fn version(&self) -> Result<&'static str, Refused> {
        let version = self.cni_version.as_deref().unwrap_or("0.1.0");
        let known = VERSIONS.into_iter().find(|known| *known == version);
        known.ok_or_else(|| {
            let why = format!("version {} of CNI is not supported", shown(version));
            let hint = format!("those that are: {}", VERSIONS.join(", "));
            Refused::version(Error::usage(why).hint(hint))
        })
    }

    /// The plugin that `ipam` names.
    pub fn ipam_kind(&self) -> Option<&str> {
        self.ipam.as_ref()?.get("type")?.as_str()
    }

    /// The keys beside `ipam`.
    pub fn keys(&self) -> Section {
        own(&self.others)
    }

    /// The keys with a dot. They are for other programs, unless they are labels of netpipe's. A value that is no
    /// text is kept as an empty one, so that an access list of another type is refused and not lost.
    pub fn dotted_keys(&self) -> BTreeMap<String, String> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let all = self.others.iter().filter(|(key, _)| key.contains('.'));
        all.map(|(key, value)| (key.clone(), text(value))).collect()
    }

    /// The container's labels in `args.cni`.
    pub fn labels(&self) -> Option<Value> {
        self.args.cni.labels.clone()
    }

    /// The keys below `ipam`.
    pub fn ipam_keys(&self) -> Section {
        let mut all = self.ipam.as_ref().map(own).unwrap_or_default();
        all.retain(|key, _| !["name", "type"].contains(&key.as_str()));
        all
    }

    /// Whether `ipam` names the plugin that makes the link.
    pub fn is_own_ipam(&self) -> bool {
        self.ipam_kind() == Some(self.kind.as_str())
    }

    /// The addresses that were asked for this container. For each family, the first source that names
    /// one decides: nerdctl passes `--ip` in one and `--ip6` in another.
    pub fn ips(&self, call: &Call) -> Vec<String> {
        let of_args = Vec::from_iter(call.arg("IP").map(str::to_owned));
        let sources = [&self.runtime_config.ips, &self.args.cni.ips, &of_args];
        let of_family = |v6: bool| {
            let mut each = sources.into_iter().map(|source| {
                let all = source
                    .iter()
                    .flat_map(|text| text.split(','))
                    .map(str::trim);
                let all = all.filter(|text| !text.is_empty() && text.contains(':') == v6);
                all.map(str::to_owned).collect::<Vec<_>>()
            });
            each.find(|ips| !ips.is_empty()).unwrap_or_default()
        };
        [of_family(false), of_family(true)].concat()
    }

    pub fn mac<'c>(&'c self, call: &'c Call) -> Option<&'c str> {
        let asked = [&self.runtime_config.mac, &self.args.cni.mac];
        let asked = asked.into_iter().find_map(Option::as_deref);
        asked.or_else(|| call.arg("MAC"))
    }

    /// Whether the runtime still has the container in this network, in a call of GC.
    pub fn is_valid(&self, container: &str, ifname: &str) -> bool {
        let mut valid = self.valid.iter().chain(&self.also_valid);
        valid.any(|one| one.container == container && one.ifname == ifname)
    }
}
