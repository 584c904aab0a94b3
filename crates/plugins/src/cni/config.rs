//! A network's configuration as the runtime passes it, with the wishes for one container.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::call::{CniEnvParameters, CniError, SUPPORTED_VERSIONS};
use netpipe_base::{Error, Result, file};
use netpipe_spec::escape_and_truncate;

/// The most bytes of a configuration.
const MAX_CONFIG_BYTES: u64 = 4 << 20;

/// The keys of the specification and of the reference plugins. Those are written in Go, which reads
/// a key in any case, and an empty text as no value.
const CASE_INSENSITIVE_KEYS: &str =
    "advmss aliases args bcqueuelen bridge capabilities cniVersion containerPort dataDir
    device deviceID disableContainerInterface dns dst enabledad forceAddress gateway gw hairpinMode
    hostIP hostPort hwaddr id ipam portMappings protocol
    ipMasq ipMasqBackend ipRanges ips isDefaultGateway isGateway kernelpath linkInContainer mac
    macspoofchk master maxID minID mode mtu name pciBusID portIsolation preserveDefaultVlan priority
    promiscMode rangeEnd ranges rangeStart resolvConf routes runtimeConfig scope subnet table type
    vlan vlanId vlanTrunk";

/// The keys that runtimes and meta plugins keep for themselves, and those that people use for remarks.
const IGNORED_KEYS: &str =
    "capabilities cniVersions comment description deviceID disableCheck disableGC
    loadOnlyInlinedPlugins nerdctlID nerdctlLabels plugins";

/// Keys with their values.
pub type CniConfigMap = BTreeMap<String, Value>;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CniConfig {
    cni_version: Option<String>,
    #[serde(default)]
    pub name: String,
    #[serde(rename = "type", default)]
    pub kind: String,
    pub ipam: Option<CniConfigMap>,
    pub prev_result: Option<Value>,
    pub dns: Option<Value>,
    #[serde(default)]
    pub runtime_config: CniRuntimeConfig,
    #[serde(default)]
    args: ArgsSection,
    #[serde(rename = "cni.dev/valid-attachments", default)]
    valid: Vec<GcValidAttachment>,
    /// The name in the first edition of version 1.1.0. libcni sends both.
    #[serde(rename = "cni.dev/attachments", default)]
    also_valid: Vec<GcValidAttachment>,
    #[serde(flatten)]
    others: CniConfigMap,
    /// The configuration as it came, for other plugins.
    #[serde(skip)]
    pub text: Vec<u8>,
}

/// The wishes for one container.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CniRuntimeConfig {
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
struct ArgsSection {
    cni: CniRuntimeConfig,
}

#[derive(Debug, Deserialize)]
struct GcValidAttachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

/// A value with its keys spelled as [`CASE_INSENSITIVE_KEYS`] has them, and without those that have no value. An empty
/// `master` stays, because it tells that the link is on a network interface.
fn normalize_like_go_json(value: Value) -> Value {
    let entry = |(key, value): (String, Value)| {
        let mut known = CASE_INSENSITIVE_KEYS.split_whitespace();
        let known = known.find(|known| known.eq_ignore_ascii_case(&key));
        let is_empty = known.is_some_and(|key| key != "master") && value == "";
        let key = known.map_or(key, str::to_owned);
        (!value.is_null() && !is_empty).then(|| (key, normalize_like_go_json(value)))
    };
    match value {
        Value::Object(all) => Value::Object(all.into_iter().filter_map(entry).collect()),
        Value::Array(all) => all.into_iter().map(normalize_like_go_json).collect(),
        value => value,
    }
}

/// Reads the value of a key.
pub fn deserialize_json_value_of_key<T: DeserializeOwned>(key: &str, value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| {
        Error::usage(format!(
            "`{key}`: {}",
            escape_and_truncate(&error.to_string())
        ))
    })
}

/// Takes a key out of a section.
pub fn take_typed_key<T: DeserializeOwned>(all: &mut CniConfigMap, key: &str) -> Result<Option<T>> {
    all.remove(key)
        .map(|value| deserialize_json_value_of_key(key, value))
        .transpose()
}

/// The keys that are meant for netpipe.
fn without_ignored_keys(all: &CniConfigMap) -> CniConfigMap {
    let is_others = |key: &str| {
        key.contains('.')
            || key.starts_with(['_', '#', '/'])
            || IGNORED_KEYS.split_whitespace().any(|other| other == key)
    };
    let mut all = all.clone();
    all.retain(|key, _| !is_others(key));
    all
}

impl CniConfig {
    pub fn read_from_stdin() -> Result<Self, CniError> {
        let error = match file::read_stream_truncated(std::io::stdin(), MAX_CONFIG_BYTES + 1) {
            Ok(text) if text.len() as u64 <= MAX_CONFIG_BYTES => {
                return Self::from_json_bytes(text);
            }
            Ok(_) => Error::usage("the configuration is longer than 4 MiB"),
            Err(error) => Error::failed("cannot read the configuration").with_cause(error),
        };
        Err(CniError::decode_failure(error))
    }

    pub fn from_json_bytes(text: Vec<u8>) -> Result<Self, CniError> {
        let config = serde_json::from_slice(&text).map(normalize_like_go_json);
        match config.and_then(serde_json::from_value::<Self>) {
            Ok(config) => Ok(Self { text, ..config }),
            Err(error) => Err(CniError::decode_failure(
                Error::usage("this is no configuration of a network").with_cause(error),
            )),
        }
    }

    /// Its version, if netpipe has it.
    pub fn require_supported_version(&self) -> Result<&'static str, CniError> {
        let version = self.cni_version.as_deref().unwrap_or("0.1.0");
        let known = SUPPORTED_VERSIONS
            .into_iter()
            .find(|known| *known == version);
        known.ok_or_else(|| {
            let why = format!(
                "version {} of CNI is not supported",
                escape_and_truncate(version)
            );
            let hint = format!("those that are: {}", SUPPORTED_VERSIONS.join(", "));
            CniError::incompatible_version(Error::usage(why).with_hint(hint))
        })
    }

    /// The plugin that `ipam` names.
    pub fn ipam_type(&self) -> Option<&str> {
        self.ipam.as_ref()?.get("type")?.as_str()
    }

    /// The keys beside `ipam`.
    pub fn top_level_options(&self) -> CniConfigMap {
        without_ignored_keys(&self.others)
    }

    /// The keys with a dot. They are for other programs, unless they are labels of netpipe's. A value that is no
    /// text is kept as an empty one, so that an access list of another type is refused and not lost.
    pub fn dotted_keys_as_labels(&self) -> BTreeMap<String, String> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let all = self.others.iter().filter(|(key, _)| key.contains('.'));
        all.map(|(key, value)| (key.clone(), text(value))).collect()
    }

    /// The container's labels in `args.cni`.
    pub fn labels(&self) -> Option<Value> {
        self.args.cni.labels.clone()
    }

    /// The keys below `ipam`.
    pub fn ipam_options(&self) -> CniConfigMap {
        let mut all = self
            .ipam
            .as_ref()
            .map(without_ignored_keys)
            .unwrap_or_default();
        all.retain(|key, _| !["name", "type"].contains(&key.as_str()));
        all
    }

    /// Whether `ipam` names the plugin that makes the link.
    pub fn uses_same_plugin_for_ipam(&self) -> bool {
        self.ipam_type() == Some(self.kind.as_str())
    }

    /// The addresses that were asked for this container. For each family, the first source that names
    /// one decides: nerdctl passes `--ip` in one and `--ip6` in another.
    pub fn requested_ips(&self, cni_env: &CniEnvParameters) -> Vec<String> {
        let of_args = Vec::from_iter(cni_env.get_cni_arg("IP").map(str::to_owned));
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

    pub fn requested_mac<'c>(&'c self, cni_env: &'c CniEnvParameters) -> Option<&'c str> {
        let asked = [&self.runtime_config.mac, &self.args.cni.mac];
        let asked = asked.into_iter().find_map(Option::as_deref);
        asked.or_else(|| cni_env.get_cni_arg("MAC"))
    }

    /// Whether the runtime still has the container in this network, in a call of GC.
    pub fn is_in_valid_attachments(&self, container: &str, ifname: &str) -> bool {
        let mut valid = self.valid.iter().chain(&self.also_valid);
        valid.any(|one| one.container == container && one.ifname == ifname)
    }
}
