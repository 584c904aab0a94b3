//! The CNI network configuration that a container runtime passes on standard input.
//!
//! A configuration for one of the CNI project's *reference plugins*, such as `bridge` or
//! `host-local`, must work with only its `type` changed. Their Go JSON parser ignores case and
//! `null`, so the JSON is normalised in the same way before serde sees it.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::call::{CniEnvParameters, CniError, SUPPORTED_VERSIONS};
use netpipe_base::{Error, Result, file};
use netpipe_spec::escape_and_truncate;

const MAX_CONFIG_BYTES: u64 = 4 << 20;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CniConfig {
    cni_version: Option<String>,
    #[serde(default)]
    pub name: String,
    /// The name of the main plugin, which creates the link.
    #[serde(rename = "type", default)]
    pub kind: String,
    pub ipam: Option<CniConfigMap>,
    /// The result of the previous plugin in the chain, or for CHECK and DEL the result of ADD.
    pub prev_result: Option<Value>,
    pub dns: Option<Value>,
    #[serde(default)]
    pub runtime_config: CniRuntimeConfig,
    #[serde(default)]
    args: ArgsSection,
    /// For GC: the container interfaces that the runtime still has on this network.
    #[serde(rename = "cni.dev/valid-attachments", default)]
    valid: Vec<GcValidAttachment>,
    /// The key for valid attachments in the first edition of CNI 1.1.0. libcni sends both keys.
    #[serde(rename = "cni.dev/attachments", default)]
    also_valid: Vec<GcValidAttachment>,
    /// The top-level keys that have no field of their own, including netpipe's options.
    #[serde(flatten)]
    others: CniConfigMap,
    /// The raw configuration, to pass unchanged to a delegated IPAM plugin.
    #[serde(skip)]
    pub text: Vec<u8>,
}

impl CniConfig {
    pub fn read_from_stdin() -> Result<Self, CniError> {
        // Read one byte more than the limit, to tell a configuration that fits exactly from a
        // longer one.
        let text = file::read_stream_truncated(std::io::stdin(), MAX_CONFIG_BYTES + 1).map_err(
            |error| {
                CniError::decode_failure(
                    Error::failed("cannot read the configuration").with_cause(error),
                )
            },
        )?;
        if text.len() as u64 > MAX_CONFIG_BYTES {
            let error = Error::usage("the configuration is longer than 4 MiB");
            return Err(CniError::decode_failure(error));
        }
        Self::from_json_bytes(text)
    }

    pub fn from_json_bytes(text: Vec<u8>) -> Result<Self, CniError> {
        // Parse in two steps, so that the keys can be normalised in between.
        let normalized_json = serde_json::from_slice(&text).map(normalize_like_go_json);
        match normalized_json.and_then(serde_json::from_value::<Self>) {
            Ok(config) => Ok(Self { text, ..config }),
            Err(error) => Err(CniError::decode_failure(
                Error::usage("invalid network configuration").with_cause(error),
            )),
        }
    }

    pub fn require_supported_version(&self) -> Result<&'static str, CniError> {
        // A configuration without a version counts as CNI 0.1.0, which netpipe does not support.
        let version = self.cni_version.as_deref().unwrap_or("0.1.0");
        let supported = SUPPORTED_VERSIONS.into_iter().find(|supported| *supported == version);

        supported.ok_or_else(|| {
            let message =
                format!("version {} of CNI is not supported", escape_and_truncate(version));
            let hint = format!("supported versions: {}", SUPPORTED_VERSIONS.join(", "));
            CniError::incompatible_version(Error::usage(message).with_hint(hint))
        })
    }

    pub fn ipam_type(&self) -> Option<&str> {
        self.ipam.as_ref()?.get("type")?.as_str()
    }

    /// Returns the top-level keys that are meant for netpipe, without the `ipam` section.
    pub fn top_level_options(&self) -> CniConfigMap {
        without_ignored_keys(&self.others)
    }

    /// Returns the top-level entries whose key contains a dot. These belong to other programs,
    /// unless they are netpipe's labels.
    ///
    /// A value that is not a string becomes an empty string. If the user gives a firewall label (an
    /// access list) a value of the wrong type, the label is then rejected instead of being silently
    /// ignored.
    pub fn dotted_keys_as_labels(&self) -> BTreeMap<String, String> {
        self.others
            .iter()
            .filter(|(key, _)| key.contains('.'))
            .map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned()))
            .collect()
    }

    pub fn labels(&self) -> Option<Value> {
        self.args.cni.labels.clone()
    }

    pub fn ipam_options(&self) -> CniConfigMap {
        let mut options = self.ipam.as_ref().map_or_default(without_ignored_keys);
        options.retain(|key, _| !["name", "type"].contains(&key.as_str()));
        options
    }

    pub fn uses_same_plugin_for_ipam(&self) -> bool {
        self.ipam_type() == Some(self.kind.as_str())
    }

    /// Returns the addresses requested for this container, in `runtimeConfig`, `args.cni` or
    /// `CNI_ARGS`.
    ///
    /// The first of these sources that has an address wins. That is decided separately for IPv4 and
    /// IPv6, because nerdctl passes `--ip` and `--ip6` in different sources.
    pub fn requested_ips(&self, cni_env: &CniEnvParameters) -> Vec<String> {
        let env_ips = Vec::from_iter(cni_env.get_cni_arg("IP").map(str::to_owned));
        let sources = [&self.runtime_config.ips, &self.args.cni.ips, &env_ips];

        let mut requested_ips = Vec::new();
        for family in [Family::V4, Family::V6] {
            let ips_of_first_source = sources
                .iter()
                .map(|source| split_ips_of_family(source, family))
                .find(|ips| !ips.is_empty());
            requested_ips.extend(ips_of_first_source.unwrap_or_default());
        }
        requested_ips
    }

    pub fn requested_mac<'c>(&'c self, cni_env: &'c CniEnvParameters) -> Option<&'c str> {
        [&self.runtime_config.mac, &self.args.cni.mac]
            .into_iter()
            .find_map(Option::as_deref)
            .or_else(|| cni_env.get_cni_arg("MAC"))
    }

    pub fn is_in_valid_attachments(&self, container: &str, ifname: &str) -> bool {
        self.valid
            .iter()
            .chain(&self.also_valid)
            .any(|attachment| attachment.container == container && attachment.ifname == ifname)
    }
}

/// The keys of the CNI specification and of the reference plugins, separated by whitespace. The
/// reference plugins are written in Go, so these keys match in any case. An empty string as their
/// value means unset, except for `master`.
const GO_PLUGIN_KEYS: &str =
    "advmss aliases args bcqueuelen bridge capabilities cniVersion containerPort dataDir
    device deviceID disableContainerInterface dns dst enabledad forceAddress gateway gw hairpinMode
    hostIP hostPort hwaddr id ipam portMappings protocol
    ipMasq ipMasqBackend ipRanges ips isDefaultGateway isGateway kernelpath linkInContainer mac
    macspoofchk master maxID minID mode mtu name pciBusID portIsolation preserveDefaultVlan priority
    promiscMode rangeEnd ranges rangeStart resolvConf routes runtimeConfig scope subnet table type
    vlan vlanId vlanTrunk";

/// Keys that netpipe ignores: they belong to runtimes and meta plugins, or are commonly used for
/// comments.
const IGNORED_KEYS: &str =
    "capabilities cniVersions comment description deviceID disableCheck disableGC
    loadOnlyInlinedPlugins nerdctlID nerdctlLabels plugins";

/// The keys and values of one section of a CNI configuration.
pub type CniConfigMap = BTreeMap<String, Value>;

/// The runtime's settings for one container, from `runtimeConfig` or `args.cni`.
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
    /// A pod's annotations, which containerd passes if the configuration enables the capability
    /// `io.kubernetes.cri.pod-annotations`.
    #[serde(rename = "io.kubernetes.cri.pod-annotations")]
    pub annotations: Option<Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ArgsSection {
    cni: CniRuntimeConfig,
}

/// One entry of a GC call's list of interfaces that are still in use.
#[derive(Debug, Deserialize)]
struct GcValidAttachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

/// Rewrites keys to their spelling in `GO_PLUGIN_KEYS`, recursively. Drops keys whose value is
/// `null`, or an empty string that means unset.
fn normalize_like_go_json(value: Value) -> Value {
    match value {
        Value::Object(object) => {
            Value::Object(object.into_iter().filter_map(normalize_json_entry).collect())
        }
        Value::Array(items) => items.into_iter().map(normalize_like_go_json).collect(),
        value => value,
    }
}

/// Normalizes one entry of a JSON object. Returns `None` if the entry counts as unset.
fn normalize_json_entry((key, value): (String, Value)) -> Option<(String, Value)> {
    let known_key =
        GO_PLUGIN_KEYS.split_whitespace().find(|known_key| known_key.eq_ignore_ascii_case(&key));
    // `master` names the parent NIC. Even if empty, it asks for a link on a NIC, so it is kept.
    let empty_means_unset = known_key.is_some_and(|key| key != "master");
    if value.is_null() || (empty_means_unset && value == "") {
        return None;
    }

    let key = known_key.map_or(key, str::to_owned);
    Some((key, normalize_like_go_json(value)))
}

pub fn deserialize_json_value_of_key<T: DeserializeOwned>(key: &str, value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| {
        Error::usage(format!("`{key}`: {}", escape_and_truncate(&error.to_string())))
    })
}

pub fn take_typed_key<T: DeserializeOwned>(
    section: &mut CniConfigMap,
    key: &str,
) -> Result<Option<T>> {
    section.remove(key).map(|value| deserialize_json_value_of_key(key, value)).transpose()
}

fn without_ignored_keys(section: &CniConfigMap) -> CniConfigMap {
    let mut section = section.clone();
    section.retain(|key, _| !is_ignored_key(key));
    section
}

fn is_ignored_key(key: &str) -> bool {
    // A dotted key, such as `cni.dev/attachments`, is a label or belongs to another program.
    let is_dotted = key.contains('.');
    // JSON has no comments, so people write keys such as `_note`, `#` or `//`.
    let is_comment = key.starts_with(['_', '#', '/']);
    is_dotted || is_comment || IGNORED_KEYS.split_whitespace().any(|ignored| ignored == key)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Family {
    V4,
    V6,
}

impl Family {
    /// Tells the family of an address that has not been validated yet.
    fn from_address_text(address: &str) -> Self {
        if address.contains(':') { Self::V6 } else { Self::V4 }
    }
}

fn split_ips_of_family(lists: &[String], family: Family) -> Vec<String> {
    lists
        .iter()
        .flat_map(|text| text.split(','))
        .map(str::trim)
        .filter(|text| !text.is_empty() && Family::from_address_text(text) == family)
        .map(str::to_owned)
        .collect()
}
