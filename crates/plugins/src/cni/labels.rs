//! Reads a container's access lists, services and ports from the labels that a CNI runtime passes.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::call::CniEnvParameters;
use super::config::{CniConfig, deserialize_json_value_of_key};
use netpipe_base::{Error, Result};
use netpipe_containers::podman_database::find_container_if_podman_calls;
use netpipe_spec::labels::{
    AttachEntryPointKind, IN_LABEL, OUT_LABEL, PUBLISH_LABEL, SERVICE_LABEL,
    remove_unsupported_and_warn,
};
use netpipe_spec::{AccessLists, ComposeIdentity, ContainerLabels};

/// A label in the format of CNI's conventions for `args.cni.labels`.
#[derive(Deserialize)]
struct Label {
    key: String,
    #[serde(default)]
    value: String,
}

/// The position, in the result of `collect_label_maps_by_precedence`, of the labels that come from
/// configuration keys with a dot in their name.
const DOTTED_KEYS_INDEX: usize = 3;

/// Returns the labels from each place where runtimes put them, highest precedence first.
fn collect_label_maps_by_precedence(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
) -> Result<[BTreeMap<String, String>; 4]> {
    let labels: Vec<Label> = match config.labels() {
        Some(json) => deserialize_json_value_of_key("args.cni.labels", json)?,
        None => Vec::new(),
    };
    let annotations = match config.runtime_config.annotations.clone() {
        Some(json) => deserialize_json_value_of_key("pod-annotations", json)?,
        None => BTreeMap::new(),
    };

    let args = cni_env.args.iter().map(|(key, value)| {
        let key = match key.as_str() {
            "NETPIPE_IN" => IN_LABEL,
            "NETPIPE_OUT" => OUT_LABEL,
            "NETPIPE_SERVICE" => SERVICE_LABEL,
            "NETPIPE_PUBLISH" => PUBLISH_LABEL,
            key => key,
        };
        (key.to_owned(), value.clone())
    });

    Ok([
        annotations,
        labels
            .into_iter()
            .map(|label| (label.key, label.value))
            .collect(),
        args.collect(),
        config.dotted_keys_as_labels(),
    ])
}

/// Merges the container's labels from all sources; for each label, the first source that has it
/// wins. The configuration keys `in` and `out` rank below all of these sources. Also returns the
/// container's Compose project and service, if known.
pub(super) fn read_container_labels(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    warn: &dyn Fn(&str),
) -> Result<(ContainerLabels, Option<Box<ComposeIdentity>>)> {
    let podman_container = find_container_if_podman_calls(&cni_env.container, warn)
        .transpose()?
        .unwrap_or_default();
    let mut sources = Vec::from(collect_label_maps_by_precedence(cni_env, config)?);
    // Podman's labels override the labels set as keys of the CNI configuration, so insert them just
    // before those.
    sources.insert(DOTTED_KEYS_INDEX, BTreeMap::clone(&podman_container.labels));

    // A mistake in an access list is an error even if another source overrides that list.
    let lists = sources
        .iter()
        .try_fold(AccessLists::default(), |merged, source| {
            Ok(merged.with_defaults(ContainerLabels::parse(source).lists?))
        });

    // Collect in reverse order, so that a label of higher precedence overwrites the others.
    let mut labels = sources.into_iter().rev().flatten().collect();
    let entry_point = if podman_container.id.is_empty() {
        AttachEntryPointKind::Cni
    } else {
        AttachEntryPointKind::Podman
    };
    remove_unsupported_and_warn(&mut labels, entry_point, warn);

    let identity = podman_container
        .compose_identity()
        .or_else(|| ComposeIdentity::parse(&labels, false).map(Box::new));
    Ok((
        ContainerLabels {
            lists,
            ..ContainerLabels::parse(&labels)
        },
        identity,
    ))
}

/// Fails if access lists are set, because netpipe cannot enforce them on a link that another plugin
/// creates.
pub(super) fn reject_access_lists_in_ipam_mode(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
) -> Result<()> {
    let keys = config.top_level_options();
    let (labels, _) = read_container_labels(cni_env, config, &|_| ())?;
    let has_list_labels = !labels.lists?.without_image_lists().is_empty();
    let has_list_keys = keys.contains_key("in") || keys.contains_key("out");
    if !has_list_labels && !has_list_keys {
        return Ok(());
    }

    let message = "access lists cannot be enforced, because another plugin creates the link";
    Err(Error::usage(message)
        .with_hint("write `\"type\": \"netpipe\"`, and specify a tenant's `network`"))
}
